//! The methods of the types in `rows` that give a [`Refusal`]. That folder knows no messages.

use crate::conversion::Conversion;
use crate::refusal::Refusal;
use crate::schema::{KeyType, RowSchema, TableSpec};
use crate::table_limits::{MAX_BYTES, MAX_ROWS, RowsMax};

impl KeyType {
    /// Checks that a table of this type takes the keys of a call.
    ///
    /// # Errors
    /// [`Refusal::Shape`].
    pub fn check(self, given: Self) -> Result<(), Refusal> {
        if given == self {
            return Ok(());
        }
        Err(Refusal::Shape {
            what: "the call".into(),
            found: format!("{given} keys"),
            wanted: format!("{self} keys"),
        })
    }
}

impl RowsMax {
    /// Builds the refusal of `asked` more rows on a node that holds `used` rows and may hold
    /// `share`.
    #[must_use]
    pub fn refusal(&self, table: &str, asked: u64, used: u64, share: u64) -> Refusal {
        let unit = self.row_bytes.unwrap_or(1);
        let option = if self.row_bytes.is_some() {
            MAX_BYTES
        } else {
            MAX_ROWS
        };
        Refusal::TableLimit {
            table: table.into(),
            option: option.into(),
            asked: asked.saturating_mul(unit),
            used: used.saturating_mul(unit),
            share: share.saturating_mul(unit),
            limit: self.rows.saturating_mul(unit),
        }
    }
}

impl TableSpec {
    /// Checks that the table could take pushes.
    ///
    /// # Errors
    /// [`Refusal::TableState`] if it is quantized.
    pub fn check_not_quantized(&self) -> Result<(), Refusal> {
        let Some(quantization) = self.schema.quantization() else {
            return Ok(());
        };
        Err(Refusal::table_state(
            self.name.clone(),
            "quantized",
            format!(
                "it has only sealed versions; publish or import one with --quantize {quantization}"
            ),
        ))
    }
}

impl Conversion {
    /// The field of the [`Refusal::Schema`] by which a node refuses to convert a row.
    pub const FIELD: &str = "values";

    /// Checks schemas that a peer has sent, for rows of `row_bytes`.
    ///
    /// # Errors
    /// [`Refusal::Schema`], [`Refusal::Malformed`].
    pub fn checked(from: RowSchema, to: RowSchema, row_bytes: u32) -> Result<Self, Refusal> {
        from.validate()?;
        to.validate()?;
        if from.dim() == to.dim() && from.row_bytes() == row_bytes {
            Ok(Self::new(from, to))
        } else {
            Err(Refusal::malformed(
                "the schemas of a conversion do not fit its rows",
            ))
        }
    }
}
