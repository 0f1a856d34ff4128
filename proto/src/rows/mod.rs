//! What a table's rows are: schemas, number formats, optimizers' options, and the arithmetic that
//! places and converts rows. Nothing here knows a frame or a message.

pub mod conversion;
pub mod dense;
pub mod dtype;
pub(crate) mod durability;
pub mod engram;
pub mod init;
pub mod layout;
pub mod medium;
pub mod mix64;
pub mod numeric;
pub mod optimizer;
pub mod pooling;
pub mod quantization;
pub mod retention;
pub mod schema;
pub(crate) mod schema_error;
pub mod string_ids;
pub mod table_limits;
