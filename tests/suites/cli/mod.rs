//! The command line as scripts rely on it: outputs, exit codes, files, ends.

mod by_hand;
mod console;
mod deadlines;
mod dtypes;
mod examples;
mod files;
mod formats;
mod lifecycle;
mod limits;
mod pipes;
mod private;
mod publish;
mod quantize;
mod readme;
mod rows;
mod tables;
mod web;
