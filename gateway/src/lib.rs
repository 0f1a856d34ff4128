//! A gateway that serves rows to Redis clients.
