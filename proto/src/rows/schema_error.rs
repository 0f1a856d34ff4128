//! The error type for all parts of a table's schema.

/// Why a schema is refused: the field and the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct SchemaError {
    /// The option or field.
    pub field: String,
    /// What is wrong with it.
    pub why: String,
}

impl SchemaError {
    /// An error about `field`.
    pub fn new(field: impl Into<String>, why: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            why: why.into(),
        }
    }
}
