//! Why a lookup could not be made, or has failed on the GPU.

use std::sync::Arc;
use std::time::Duration;

use mneme_client::ClientError;

/// Why a lookup could not be made, or has failed on the GPU.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum GpuError {
    /// This process has no driver, or no GPU that runs the kernel.
    #[error("rows cannot be looked up on a GPU, because {0}: pull them on the host instead")]
    Unsupported(String),
    /// A call of the driver has failed.
    #[error("CUDA's {call} has failed with {error}")]
    Driver {
        /// The driver's function.
        call: &'static str,
        /// The name of the driver's error.
        error: String,
    },
    /// An argument is wrong. Nothing was launched.
    #[error("{0}")]
    Invalid(String),
    /// A pull has failed.
    #[error("table '{table}': {error}")]
    Pull {
        /// The table.
        table: String,
        /// The pull's error.
        error: Arc<ClientError>,
    },
    /// An id or a token is out of range.
    #[error("id {id} is out of range for table '{table}', so a lookup on the GPU gave no rows")]
    OutOfRange {
        /// The table.
        table: String,
        /// The id.
        id: i64,
    },
    /// The GPU has given up waiting for this process.
    #[error("the GPU got no rows within {0:?}: this process was paused or starved of a core")]
    Late(Duration),
    /// The version that the GPU was reading has become invalid.
    #[error("a table was taken away while the GPU read it: check its grants and its nodes")]
    Ended,
    /// The lookup was used twice at the same time.
    #[error("two lookups on the GPU overlapped: give each stream or graph a Lookup of its own")]
    Busy,
}

impl GpuError {
    pub(crate) fn pull(table: String, error: ClientError) -> Self {
        let error = Arc::new(error);
        Self::Pull { table, error }
    }
}

/// Returns [`GpuError::Invalid`] with this message, unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::error::GpuError::Invalid(format!($($message)+)));
        }
    };
}
pub(crate) use require;
