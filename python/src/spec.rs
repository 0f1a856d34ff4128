//! Builds a table spec from the arguments of `Client.create_table`.

use mneme_proto::engram::EngramSpec;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::Retention;
use mneme_proto::schema::{
    Dtype, Initializer, KeyType, Optimizer, Plane, Rounding, RowSchema, SchemaError, TableKind,
    TableSpec,
};
use mneme_proto::table_limits::TableLimits;
use serde::Deserialize;

/// The arguments, as JSON. The package fills in their defaults.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wanted {
    name: String,
    kind: String,
    key_type: KeyType,
    rows: Option<u64>,
    planes: Vec<(String, String, u32)>,
    optimizer: Option<String>,
    options: Vec<(String, String)>,
    shards: Option<u32>,
    init: String,
    seed: u64,
    default: f32,
    padding_key: Option<u64>,
    pub rounding: Option<Rounding>,
    master: bool,
    durability: String,
    tier: String,
    rdma_reads: bool,
    max_rows: Option<u64>,
    max_bytes: Option<u64>,
    retention: Vec<(String, String)>,
    engram: Option<EngramSpec>,
}

impl Wanted {
    /// # Errors
    /// The JSON has an unknown or missing argument, or one of the wrong type.
    pub fn from_json(text: &str) -> Result<Self, Refusal> {
        serde_json::from_str(text)
            .map_err(|error| Refusal::schema("create_table", error.to_string()))
    }

    /// # Errors
    /// An argument is invalid. The refusal names the first such argument.
    pub fn into_spec(self) -> Result<(TableSpec, Retention), Refusal> {
        let kind = match (self.kind.as_str(), self.rows) {
            ("hashed", None) => TableKind::Hashed,
            ("dense", Some(rows)) if rows > 0 => TableKind::Dense { rows },
            ("hashed", Some(_)) => {
                return wrong(
                    "rows",
                    "only dense tables have a fixed number: leave it out",
                );
            }
            ("dense", _) => return wrong("rows", "a dense table has a fixed number, at least 1"),
            (other, _) => return wrong("kind", &format!("'{other}' is neither hashed nor dense")),
        };
        let plane = |(name, dtype, width): (String, String, u32)| {
            let dtype: Dtype = dtype.parse()?;
            Ok::<_, SchemaError>(Plane { name, dtype, width })
        };
        let planes: Result<Vec<Plane>, _> = self.planes.into_iter().map(plane).collect();
        let mut spec = TableSpec::new(self.name, kind, RowSchema { planes: planes? });
        if self.shards == Some(0) {
            return wrong("shards", "0 is not a power of two");
        }
        spec.shards = self.shards.unwrap_or(0);
        if let Some(word) = &self.optimizer {
            spec.optimizer = Optimizer::from_options(word, &self.options)?;
        } else if let Some((option, _)) = self.options.first() {
            return wrong(
                option,
                "this option needs an optimizer, and the table has none",
            );
        }
        spec.init = self.init.parse::<Initializer>()?;
        spec.seed = self.seed;
        spec.key_type = self.key_type;
        spec.rdma_reads = self.rdma_reads;
        spec.default_value = self.default;
        spec.padding_key = self.padding_key;
        spec.master = self.master;
        spec.tier = self.tier.parse()?;
        spec.durability = self.durability.parse()?;
        spec.limits = TableLimits {
            max_rows: self.max_rows,
            max_bytes: self.max_bytes,
        };
        spec.engram = self.engram.map(Into::into);
        Ok((spec, Retention::of_options(self.retention)?))
    }
}

fn wrong<T>(field: &str, why: &str) -> Result<T, Refusal> {
    Err(SchemaError::new(field, why).into())
}
