//! The options of a sealed version that several commands share.

use clap::Args;
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::Dtype;

// A doc comment would replace the help text of the command that has these options.
#[derive(Debug, Args)]
pub(super) struct VersionArgs {
    /// Round the rows to this dtype: f32, f16, bf16, f8e4m3 or f8e5m2.
    #[arg(long, value_name = "DTYPE")]
    pub(super) cast: Option<Dtype>,
    /// Store each value in 8 or 4 bits, with a scale and a bias for each row, and print the error.
    /// All versions of a table have the same quantization.
    #[arg(long, value_name = "int8|int4", conflicts_with = "cast")]
    pub(super) quantize: Option<Quantization>,
    /// Refuse a version with fewer rows [default: half of the table's].
    #[arg(long, value_name = "N")]
    pub(super) min_rows: Option<u64>,
    /// Accept a version that is empty, has too few rows, or brings NaN or infinity.
    #[arg(long)]
    pub(super) force: bool,
    /// Publish only if the table has this version at that moment; 0 stands for none.
    #[arg(long, value_name = "N")]
    pub(super) if_version: Option<u64>,
}

/// The `min_rows` of `--min-rows`. There 0 stands for the default, and here for any rows.
pub(super) fn min_rows(given: Option<u64>) -> u64 {
    given.map_or(0, |rows| rows.max(1))
}
