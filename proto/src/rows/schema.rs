//! Tables as their creator describes them: kind, row schema, optimizer, initializer, rounding.
//!
//! A spec stores every effective setting, defaults included, and `table describe` shows them. The
//! creator of a spec runs `validate`, and the catalogue runs it again.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use mneme_macros::{Word, serializable};

use crate::dense::DenseLayout;
pub use crate::dtype::Dtype;
pub use crate::durability::Durability;
use crate::engram::EngramSpec;
pub use crate::init::Initializer;
use crate::limits::{DENSE_ROWS_MAX, NAME_BYTES_MAX, PLANES_MAX, ROW_BYTES_MAX, SHARDS_MAX};
pub use crate::medium::TierChoice;
use crate::numeric::narrow;
pub use crate::optimizer::{Adam, Decay, EpsForm, Optimizer, OptionValue, StatePart, StepBy};
pub use crate::schema_error::SchemaError;
pub use crate::string_ids::KeyType;
use crate::table_limits::TableLimits;

/// One column group of a row.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plane {
    /// The plane's name; `values` for a table made with `--dtype` and `--dim`.
    pub name: String,
    /// Element type.
    pub dtype: Dtype,
    /// Elements per row.
    pub width: u32,
}

/// The columns of a row.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowSchema {
    /// At least one plane; values are concatenated in this order.
    pub planes: Vec<Plane>,
}

impl RowSchema {
    /// A row of one plane named `values`.
    #[must_use]
    pub fn single(dtype: Dtype, dim: u32) -> Self {
        Self {
            planes: vec![Plane {
                name: "values".into(),
                dtype,
                width: dim,
            }],
        }
    }

    /// Bytes of one row as stored and sent.
    #[must_use]
    pub fn row_bytes(&self) -> u32 {
        self.planes
            .iter()
            .map(|p| p.dtype.bytes().saturating_mul(p.width))
            .sum()
    }

    /// Elements of one row: the `dim` of gradients. A [quantized](crate::quantization) row has one
    /// for each code.
    #[must_use]
    pub fn dim(&self) -> u32 {
        match self.quantization() {
            Some(own) => self.planes[0].width.saturating_mul(own.codes_per_byte()),
            None => self.planes.iter().map(|p| p.width).sum(),
        }
    }

    /// Whether every plane takes gradients and sums.
    #[must_use]
    pub fn is_float(&self) -> bool {
        self.planes.iter().all(|p| p.dtype.is_float())
    }

    /// The one dtype of all planes, if they have one.
    #[must_use]
    pub fn dtype(&self) -> Option<Dtype> {
        let first = self.planes.first()?.dtype;
        let same = self.planes.iter().all(|p| p.dtype == first);
        same.then_some(first)
    }

    /// Whether every plane is f32, so that rows are stored in the type used for arithmetic.
    #[must_use]
    pub fn is_f32(&self) -> bool {
        self.dtype() == Some(Dtype::F32)
    }

    /// Formats the planes for display: `codes:u8:256 scale:f32:2`.
    #[must_use]
    pub fn words(&self) -> String {
        let word = |p: &Plane| format!("{}:{}:{}", p.name, p.dtype, p.width);
        self.planes.iter().map(word).collect::<Vec<_>>().join(" ")
    }

    /// Checks planes that come from a file.
    pub fn validate(&self) -> Result<(), SchemaError> {
        let planes = &self.planes;
        if planes.is_empty() || planes.len() > PLANES_MAX {
            let why = format!("{} planes; 1 to {PLANES_MAX} are allowed", planes.len());
            return Err(SchemaError::new("plane", why));
        }
        for (i, plane) in planes.iter().enumerate() {
            // The codes of quantized rows have a name that is refused for any other plane.
            if self.quantization().is_none() {
                validate_name("plane", &plane.name)?;
            }
            if plane.width == 0 {
                let why = format!("plane '{}' has width 0", plane.name);
                return Err(SchemaError::new("dim", why));
            }
            if planes[..i].iter().any(|p| p.name == plane.name) {
                let why = format!("'{}' appears twice", plane.name);
                return Err(SchemaError::new("plane", why));
            }
        }
        let bytes: usize = planes.iter().map(Plane::bytes).sum();
        if bytes > ROW_BYTES_MAX as usize {
            let why = format!("a row of {bytes} B is over the limit of {ROW_BYTES_MAX} B");
            return Err(SchemaError::new("dim", why));
        }
        Ok(())
    }

    /// Converts a row's bytes to f32, exactly, with the planes concatenated. A quantized row is
    /// decoded.
    ///
    /// # Panics
    /// If `row` is not `row_bytes` long or `to` not `dim`.
    pub fn widen_row(&self, row: &[u8], to: &mut [f32]) {
        if let Some(quantization) = self.quantization() {
            return quantization.decode(to.len(), row, to);
        }
        let mut row = row;
        let mut to = to;
        for plane in &self.planes {
            let (bytes, row_rest) = row.split_at(plane.bytes());
            let (values, to_rest) = to.split_at_mut(plane.width as usize);
            crate::numeric::widen(plane.dtype, bytes, values);
            row = row_rest;
            to = to_rest;
        }
    }

    /// Converts f32 values to a row's bytes, rounding to nearest even, or quantizes them.
    ///
    /// # Panics
    /// As [`RowSchema::widen_row`].
    pub fn narrow_row(&self, from: &[f32], row: &mut [u8]) {
        if let Some(quantization) = self.quantization() {
            return quantization.encode(from, row);
        }
        let mut from = from;
        let mut row = row;
        for plane in &self.planes {
            let (values, from_rest) = from.split_at(plane.width as usize);
            let (bytes, row_rest) = row.split_at_mut(plane.bytes());
            narrow(plane.dtype, values, bytes);
            from = from_rest;
            row = row_rest;
        }
    }
}

impl Plane {
    /// The size of the plane in one row, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.dtype.bytes() as usize * self.width as usize
    }
}

/// How keys map to rows.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum TableKind {
    /// Any u64 key, rows made on demand.
    Hashed,
    /// Row ids `0..rows`, all there from creation.
    Dense {
        /// Number of rows.
        rows: u64,
    },
}

/// How the results of gradients and sums are rounded to a dtype narrower than f32.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Word)]
#[serde(rename_all = "lowercase")]
pub enum Rounding {
    /// To nearest, ties to even. Updates of less than half a unit in the last place are lost.
    #[default]
    Nearest,
    /// To one of the two neighbours, the nearer the likelier: right on average. A pure function
    /// of seed, table, key, push and element.
    Stochastic,
}

/// The definition of a table, with all effective settings.
#[serializable]
#[derive(Debug, Clone, PartialEq)]
pub struct TableSpec {
    /// The table's name, unique within the tenant.
    pub name: String,
    /// The tenant that owns the table. A client leaves it empty to mean its own tenant.
    pub tenant: String,
    /// Hashed or dense.
    pub kind: TableKind,
    /// Columns.
    pub schema: RowSchema,
    /// The number of shards, a power of two. In a create request, 0 asks for the default.
    pub shards: u32,
    /// The optimizer that applies pushed gradients.
    pub optimizer: Optimizer,
    /// How new rows are made.
    pub init: Initializer,
    /// Seed of `init` and of the index.
    pub seed: u64,
    /// The value of every element of the default row, which a pull returns for an absent key.
    pub default_value: f32,
    /// A key that always reads as zeros and ignores pushes.
    pub padding_key: Option<u64>,
    /// How results are rounded to the planes' dtypes.
    pub rounding: Rounding,
    /// Whether an f32 copy of each row is kept with its state. Gradients and sums then update the
    /// copy, and the row is the rounded copy.
    pub master: bool,
    /// How token ids become row ids, where the rows are those of Engram layers.
    pub engram: Option<Box<EngramSpec>>,
    /// The limits on the table's rows and bytes.
    pub limits: TableLimits,
    /// What an acknowledged push survives.
    #[serde(default)]
    pub durability: Durability,
    /// Whether keys are integers or strings.
    #[serde(default)]
    pub key_type: KeyType,
    /// The memory tiers in which the rows may be placed.
    #[serde(default)]
    pub tier: TierChoice,
    /// Whether clients may fetch rows by one-sided RDMA READ, which no grant is checked for.
    #[serde(default = "allowed")]
    pub rdma_reads: bool,
}

const fn allowed() -> bool {
    true
}

/// Checks a name: 1 to 128 of letters, digits, `_`, `-`, `.`, starting with a letter or digit.
///
/// # Errors
/// [`SchemaError`] naming `field`.
pub fn validate_name(field: &str, name: &str) -> Result<(), SchemaError> {
    let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    let ok = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(legal)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if ok {
        return Ok(());
    }
    let why = format!(
        "{name:?} is not a name: 1 to {NAME_BYTES_MAX} letters, digits, '_', '-', '.', \
         starting with a letter or digit"
    );
    Err(SchemaError::new(field, why))
}

impl TableSpec {
    /// A table with default shards, zeros for new and absent rows, and no optimizer. Its tenant
    /// is left open: a client that creates it fills in its own.
    #[must_use]
    pub fn new(name: impl Into<String>, kind: TableKind, schema: RowSchema) -> Self {
        Self {
            name: name.into(),
            tenant: String::new(),
            kind,
            schema,
            shards: 0,
            optimizer: Optimizer::None,
            init: Initializer::Zeros,
            seed: 1,
            default_value: 0.0,
            padding_key: None,
            rounding: Rounding::Nearest,
            master: false,
            key_type: KeyType::U64,
            tier: TierChoice::Auto,
            rdma_reads: true,
            engram: None,
            limits: TableLimits::default(),
            durability: Durability::default(),
        }
    }

    /// Checks everything that does not need the cluster.
    ///
    /// # Errors
    /// [`SchemaError`] naming the first field that is wrong.
    pub fn validate(&self) -> Result<(), SchemaError> {
        validate_name("name", &self.name)?;
        validate_name("tenant", &self.tenant)?;
        self.validate_schema()?;
        if self.shards != 0 && !(self.shards.is_power_of_two() && self.shards <= SHARDS_MAX) {
            let why = format!("{} is not a power of two up to {SHARDS_MAX}", self.shards);
            return Err(SchemaError::new("shards", why));
        }
        self.validate_arithmetic()?;
        self.validate_key_type()?;
        self.validate_limits()?;
        self.validate_values()?;
        match (&self.engram, self.kind) {
            (Some(engram), TableKind::Dense { rows }) => engram.validate(rows),
            (Some(_), TableKind::Hashed) => {
                Err(SchemaError::new("engram", "an Engram table must be dense"))
            }
            (None, _) => Ok(()),
        }
    }

    fn validate_key_type(&self) -> Result<(), SchemaError> {
        let why = match (self.key_type, self.kind, self.padding_key) {
            (KeyType::String, TableKind::Dense { .. }, _) => {
                "only a hashed table can have string ids"
            }
            (KeyType::String, _, Some(_)) => "a table of string ids has no padding key",
            _ => return Ok(()),
        };
        Err(SchemaError::new("key-type", why))
    }

    /// Checks that the optimizer, the rounding and the master copy suit the planes' dtypes.
    fn validate_arithmetic(&self) -> Result<(), SchemaError> {
        self.optimizer.validate()?;
        self.init.validate()?;
        let planes = self.schema.words();
        if self.optimizer != Optimizer::None && !self.schema.is_float() {
            let why = format!(
                "{} needs float planes, this table has {planes}: i8 and u8 take assign and \
                 delete only",
                self.optimizer.word()
            );
            return Err(SchemaError::new("optimizer", why));
        }
        let narrow = self.schema.is_float() && !self.schema.is_f32();
        for (field, asked) in [
            ("rounding", self.rounding == Rounding::Stochastic),
            ("master", self.master),
        ] {
            if asked && !narrow {
                let why =
                    format!("it is for f16, bf16, f8e4m3 and f8e5m2 rows, this table has {planes}");
                return Err(SchemaError::new(field, why));
            }
        }
        Ok(())
    }

    fn validate_schema(&self) -> Result<(), SchemaError> {
        self.schema.validate()?;
        match (self.kind, self.padding_key) {
            (TableKind::Dense { rows }, _) if rows > DENSE_ROWS_MAX => {
                let why = format!("{rows} is over the limit of {DENSE_ROWS_MAX}");
                Err(SchemaError::new("rows", why))
            }
            (TableKind::Dense { rows }, Some(key)) if key >= rows => {
                let why =
                    format!("{key} is out of range: the table has {rows} rows, numbered from 0");
                Err(SchemaError::new("padding-key", why))
            }
            _ => Ok(()),
        }
    }

    /// Checks that default and initial values fit every plane. Floats must stay finite. For i8 and
    /// u8 they must be integers in range, so that nothing is rounded silently.
    fn validate_values(&self) -> Result<(), SchemaError> {
        if !self.default_value.is_finite() {
            return Err(SchemaError::new("default", "it must be finite"));
        }
        let dense = matches!(self.kind, TableKind::Dense { .. });
        if dense && self.default_value.to_bits() != 0 {
            let why = "a dense table has every row from creation: use init";
            return Err(SchemaError::new("default", why));
        }
        for dtype in self.schema.decoded().planes.iter().map(|p| p.dtype) {
            let misfit = |what: String| {
                let range = match dtype {
                    Dtype::I8 => "whole numbers from -128 to 127".to_owned(),
                    Dtype::U8 => "whole numbers from 0 to 255".to_owned(),
                    _ => format!("magnitudes up to {:?}", dtype.largest()),
                };
                format!("{what} does not fit {dtype}, which holds {range}")
            };
            let fits = |value: f32| {
                let mut bytes = [0; 4];
                let bytes = &mut bytes[..dtype.bytes() as usize];
                narrow(dtype, &[value], bytes);
                let mut back = [0.0];
                crate::numeric::widen(dtype, bytes, &mut back);
                if dtype.is_float() {
                    back[0].is_finite()
                } else {
                    back[0] == value
                }
            };
            if !fits(self.default_value) {
                let why = misfit(self.default_value.to_string());
                return Err(SchemaError::new("default", why));
            }
            let constant = matches!(self.init, Initializer::Zeros | Initializer::Constant(_));
            let made = match self.init {
                Initializer::Constant(value) => value,
                other => other.magnitude(),
            };
            if !fits(made) || !(constant || dtype.is_float()) {
                return Err(SchemaError::new("init", misfit(self.init.to_string())));
            }
        }
        Ok(())
    }

    /// Bytes of one row.
    #[must_use]
    pub fn row_bytes(&self) -> u32 {
        self.schema.row_bytes()
    }

    /// The parts of a row's state: the optimizer's state, then the master copy.
    #[must_use]
    pub fn state_parts(&self) -> Vec<StatePart> {
        let dim = self.schema.dim();
        let mut parts = self.optimizer.state_parts(dim);
        if self.master {
            parts.push(StatePart {
                name: "master",
                elements: dim,
                count: false,
            });
        }
        parts
    }

    /// The spec with the optimizer that the options of `SetTable` name, if they name one.
    ///
    /// # Errors
    /// [`SchemaError`] if the table has another one, or can get this one only when it is created.
    pub fn with_optimizer_of(&self, options: &[(String, String)]) -> Result<Self, SchemaError> {
        let mut spec = self.clone();
        let Some((_, word)) = options.iter().rfind(|(name, _)| name == Optimizer::OPTION) else {
            return Ok(spec);
        };
        spec.optimizer = Optimizer::from_options(word, &[])?;
        let named = spec.optimizer;
        let current = self.optimizer.to_set();
        let lr = current.iter().find(|(name, _)| name == "lr");
        let own = lr.into_iter().chain(options);
        spec.optimizer
            .set_all(own.filter(|(name, _)| named.has_option(name)))?;

        let from_last = |of: &Self| {
            let mut options = of.optimizer.to_set();
            if matches!(of.optimizer, Optimizer::Sgd { .. }) && !of.optimizer.catches_up() {
                options.insert(options.len() - 1, ("step".into(), "none".into()));
            }
            options.into_iter().rev()
        };
        let mut pairs = from_last(self).zip(from_last(&spec));
        let table = self.full_name();
        let why = match pairs.find(|(own, new)| own != new && own.0 != "lr") {
            None => return Ok(spec),
            Some(((name, own), (_, new))) if self.optimizer != Optimizer::None => format!(
                "table '{table}' has {name} {own}, not {new}, and its state was computed with \
                 that: use another table"
            ),
            // With ftrl or a master copy, a row's initial state depends on its values.
            Some(_) if self.master || matches!(spec.optimizer, Optimizer::Ftrl { .. }) => format!(
                "with ftrl or a master copy, table '{table}' must be created with its optimizer"
            ),
            Some(_) => return Ok(spec),
        };
        Err(SchemaError::new(Optimizer::OPTION, why))
    }

    /// Bytes of state per row.
    #[must_use]
    pub fn state_bytes(&self) -> u32 {
        self.state_parts()
            .iter()
            .map(|part| part.elements * 4)
            .sum()
    }

    /// Where rows of a dense table are; `None` for a hashed one.
    #[must_use]
    pub fn dense_layout(&self) -> Option<DenseLayout> {
        match self.kind {
            TableKind::Dense { rows } => {
                Some(DenseLayout::new(rows, self.row_bytes(), self.shards))
            }
            TableKind::Hashed => None,
        }
    }

    /// The row that answers an absent key: `default_value` in every element.
    #[must_use]
    pub fn default_row(&self) -> Vec<u8> {
        let mut row = vec![0; self.row_bytes() as usize];
        if let Some(quantization) = self.schema.quantization() {
            let tail = quantization.default_tail(self.default_value);
            row[self.schema.planes[0].bytes()..].copy_from_slice(&tail);
            return row;
        }
        let values = vec![self.default_value; self.schema.dim() as usize];
        self.schema.narrow_row(&values, &mut row);
        row
    }
}
