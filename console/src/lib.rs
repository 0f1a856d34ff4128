//! Views of a running cluster, in a browser and in a terminal.
