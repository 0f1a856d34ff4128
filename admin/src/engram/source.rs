//! Finds the tensors of a model's Engram layers, joins their shards and removes their padding. Here
//! a shard is a slice of a checkpoint's tensor (`a.shard_N.weight`), not a shard of a table.

use std::collections::BTreeSet;
use std::fmt::Display;

use mneme_files::{Checkpoint, Column, KeysFrom, RowFile, Wanted};
use mneme_host::sort::SharedSort;
use mneme_proto::engram::{EngramLayer, EngramModel, EngramSpec};
use mneme_proto::schema::{Dtype, Plane, RowSchema};

use super::EngramImport;
use super::config::{ModelConfig, QWEN4_ROW_MULTIPLE};
use super::deepseek::{self, LayerTensors, Layout};
use super::qwen4::{self, split_shard, whole_name};
use crate::AdminError;
use crate::bulk::{Batch, Keys, RowSink, RowSource};
use crate::import::elements;
use crate::text::of;

/// The rows of one layer, or of all.
struct Tensor {
    /// The tensor's shards, in order; at least one.
    shards: Vec<RowFile>,
    /// The rows before the padding.
    rows: u64,
}

/// The checked rows of an import.
pub(super) struct EngramRows<'a> {
    import: &'a EngramImport,
    checkpoint: Option<Checkpoint>,
    tensors: Vec<Tensor>,
    pub(super) numbers: Option<EngramSpec>,
    pub(super) warnings: Vec<String>,
}

impl<'a> EngramRows<'a> {
    /// Opens and checks the tensors. `known` has the table's or the caller's hash parameters.
    pub(super) fn open(
        import: &'a EngramImport,
        known: Option<EngramSpec>,
    ) -> Result<Self, AdminError> {
        let mut source = Self {
            import,
            checkpoint: Checkpoint::open(&import.base.file)?,
            tensors: Vec::new(),
            numbers: known,
            warnings: Vec::new(),
        };
        mneme_files::check_one_model(&import.base.file)?;
        let checkpoint = source.checkpoint.as_ref();
        let modules = checkpoint.map_or(Vec::new(), qwen4::modules_with_rows);
        let of_deepseek = checkpoint.map_or(Vec::new(), deepseek::tensors);
        let is_model = !modules.is_empty() || !of_deepseek.is_empty();
        // Ignore `config.json` for an unrelated tensor file that merely lies in a model's folder.
        let reads_config = !import.raw_index
            && (source.numbers.is_none() || is_model || import.base.file.is_dir());
        let relies_on_config = source.numbers.is_none();
        let config = if reads_config {
            source.apply_config()?
        } else {
            None
        };
        let row_multiple = config.as_ref().map(|config| config.row_multiple);
        let layout = config.as_ref().and_then(|config| config.deepseek.as_ref());
        if source.numbers.is_none() && !import.raw_index {
            let lacks = match &source.checkpoint {
                None => "model.safetensors or model.safetensors.index.json",
                Some(_) => "config.json",
            };
            return Err(source.mismatch(format!(
                "multipliers, primes and offsets are missing, and there is no {lacks} of a Qwen4 \
                 or DeepSeek-V4.1 model: name the model's folder, or give --metadata FILE or its \
                 parameters (--vocab and so on), or --raw-index for rows that are read by row ids \
                 alone"
            )));
        }
        if !import.tensors.is_empty() {
            if relies_on_config {
                source.check_modules(&modules)?;
            }
            source.open_named()?;
        } else if layout.is_some() || (config.is_none() && !of_deepseek.is_empty()) {
            source.open_deepseek(of_deepseek, layout)?;
        } else if modules.is_empty() && row_multiple.is_none() {
            source.add(None, None)?;
        } else {
            source.open_qwen4(&modules)?;
            source.check_format(&modules, config.as_ref())?;
        }
        source.check_columns()?;
        source.remove_padding(row_multiple)?;
        source.warn_of_the_rest();
        Ok(source)
    }

    /// The schema of a row: one named plane for each column, or a single plane of bytes.
    pub(super) fn schema(&self, one_plane: bool) -> RowSchema {
        let planes = schema_of(&self.tensors[0].shards[0]);
        if one_plane {
            RowSchema::single(Dtype::U8, planes.row_bytes())
        } else {
            planes
        }
    }

    fn mismatch(&self, why: impl Display) -> AdminError {
        AdminError::Mismatch(format!("{}: {why}", self.import.base.file.display()))
    }

    /// Takes the hash parameters from `config.json`, or compares them with it.
    fn apply_config(&mut self) -> Result<Option<ModelConfig>, AdminError> {
        let Some(checkpoint) = &self.checkpoint else {
            return Ok(None);
        };
        // A caller who has the parameters and names the tensors overrides the configuration.
        let overrides = self.numbers.is_some() && !self.import.tensors.is_empty();
        let config = match ModelConfig::read(&checkpoint.sibling("config.json")) {
            Err(error) if overrides => {
                self.warnings.push(error.to_string());
                None
            }
            read => read?,
        };
        let Some(config) = config else {
            return Ok(None);
        };
        if let Some(setting) = self.numbers.as_ref().and_then(|own| config.difference(own)) {
            let name = &self.import.base.name;
            let (whose, remedy) = match self.import.numbers {
                Some(_) => ("the given parameters".to_owned(), "leave them out"),
                None => (format!("table '{name}'"), "import under another name"),
            };
            let why = format!("config.json differs from {whose} in its {setting}");
            if !overrides {
                return Err(self.mismatch(format!("{why}: {remedy}")));
            }
            self.warnings.push(why);
        }
        if self.numbers.is_none() && config.deepseek.is_some() {
            self.warnings
                .extend(deepseek::pad_warning(config.numbers.pad));
        }
        self.numbers.get_or_insert_with(|| config.numbers.clone());
        Ok(Some(config))
    }

    /// Opens the layers in the order of the hash parameters, and checks them against `layout`.
    fn open_deepseek(
        &mut self,
        mut found: Vec<LayerTensors>,
        layout: Option<&Layout>,
    ) -> Result<(), AdminError> {
        if let Some(numbers) = &self.numbers {
            let wanted = Vec::from_iter(numbers.layers.iter().map(|own| own.layer));
            found.shared_sort_by_key(|own| wanted.iter().position(|layer| *layer == own.layer));
            let layers = Vec::from_iter(found.iter().map(|own| own.layer));
            if layers != wanted {
                return Err(self.mismatch(format!(
                    "it has layers.N.engram.embed.weight for the layers {layers:?}, not for \
                     {wanted:?}: name the whole checkpoint, or its tensors by --tensor"
                )));
            }
        }
        for (at, own) in found.iter().enumerate() {
            self.add(Some(own.codes.as_str()), own.scales.as_deref())?;
            if let (Some(layout), Some(numbers)) = (layout, &self.numbers) {
                let tensor = &self.tensors[at];
                if let Some(why) = layout.misfit(at, tensor.rows, &schema_of(&tensor.shards[0])) {
                    return Err(self.mismatch(format!("tensor '{}' {why}", own.codes)));
                }
                self.tensors[at].rows = numbers.layers[at].rows;
            }
        }
        Ok(())
    }

    fn open_qwen4(&mut self, modules: &[String]) -> Result<(), AdminError> {
        let layers = self.numbers.as_ref().map(|numbers| numbers.layers.len());
        if let Some(layers) = layers.filter(|layers| *layers != modules.len()) {
            return Err(self.mismatch(format!(
                "it has the n-gram rows of {}, not of {layers}: name a checkpoint that was saved \
                 with its rows, or its tensors by --tensor",
                of(modules.len() as u64, "layer"),
            )));
        }
        self.check_modules(modules)?;
        for module in modules {
            let checkpoint = self.checkpoint.as_mut();
            let scale = checkpoint.and_then(|own| qwen4::row_scales(own, module));
            self.add(Some(&format!("{module}{}", qwen4::ROWS)), scale.as_deref())?;
        }
        Ok(())
    }

    /// Refuses NVFP4 codes without their scales, and warns of other rows that the model cannot
    /// decode.
    fn check_format(
        &mut self,
        modules: &[String],
        config: Option<&ModelConfig>,
    ) -> Result<(), AdminError> {
        if matches!(&self.schema(false).planes[..], [only] if only.dtype == Dtype::U8) {
            return Err(self.mismatch(
                "its n-gram rows are NVFP4 codes without their weight_scale tensors: name the \
                 folder of the whole checkpoint, or take the codes alone by --tensor",
            ));
        }
        let schema = self.schema(self.import.one_plane);
        if let (Some(checkpoint), Some(config)) = (&mut self.checkpoint, config) {
            let other = |module: &String| qwen4::other_format(checkpoint, module, config, &schema);
            let warning = |what| format!("the model differs from the table in {what}");
            self.warnings
                .extend(modules.iter().find_map(other).map(warning));
        }
        Ok(())
    }

    /// Checks the multipliers, primes and offsets that the checkpoint stores.
    fn check_modules(&mut self, modules: &[String]) -> Result<(), AdminError> {
        let (Some(checkpoint), Some(numbers)) = (&mut self.checkpoint, &self.numbers) else {
            return Ok(());
        };
        for (module, layer) in modules.iter().zip(&numbers.layers) {
            if let Some(name) = qwen4::other_buffer(checkpoint, module, layer)? {
                return Err(self.mismatch(format!(
                    "tensor '{name}' does not follow from the hash parameters: use the config.json \
                     that the model was saved with"
                )));
            }
        }
        Ok(())
    }

    /// Warns of each tensor of the embeddings that the table will not hold.
    fn warn_of_the_rest(&mut self) {
        let Some(checkpoint) = &mut self.checkpoint else {
            return;
        };
        let files = self.tensors.iter().flat_map(|tensor| &tensor.shards);
        let taken = BTreeSet::from_iter(files.flat_map(RowFile::columns).map(|own| &own.name[..]));
        let wholes = BTreeSet::from_iter(taken.iter().map(|name| whole_name(name)));
        let is_related = |name: &String| match name.split_once(qwen4::MODULE) {
            Some((_, own)) => !qwen4::BUFFERS.contains(&own),
            None => {
                let leaf = name.rfind('.').map_or(0, |dot| dot + 1);
                wholes.contains(&format!("{}weight", &name[..leaf]))
            }
        };
        let rest = checkpoint.names().filter(|name| !taken.contains(name));
        for name in BTreeSet::from_iter(rest.map(whole_name).filter(is_related)) {
            let fate = if !name.contains("scale") {
                "is not imported, and stays with the model's weights"
            } else if qwen4::is_scalar(checkpoint, &name) {
                "is a global scale and stays with the model's weights: a checkpoint with \
                 another value of it needs another table"
            } else {
                "is not imported: to store it with each row, give --tensor and --scale"
            };
            self.warnings.push(format!("tensor '{name}' {fate}"));
        }
    }

    fn open_named(&mut self) -> Result<(), AdminError> {
        let tensors = self.whole_names(&self.import.tensors)?;
        let scales = self.whole_names(&self.import.scales)?;
        for (at, tensor) in tensors.iter().enumerate() {
            self.add(Some(tensor), scales.get(at).map(String::as_str))?;
        }
        Ok(())
    }

    /// If `names` lists all shards of some tensors, returns the names of those tensors. A list with
    /// at most one name per layer is returned unchanged.
    fn whole_names(&self, names: &[String]) -> Result<Vec<String>, AdminError> {
        let layers = self.numbers.as_ref().map(|numbers| numbers.layers.len());
        if layers.is_none_or(|layers| names.len() <= layers) {
            return Ok(names.to_vec());
        }
        let mut wholes = Vec::from_iter(names.iter().filter_map(|name| Some(split_shard(name)?.0)));
        wholes.dedup();
        let mut shards = BTreeSet::new();
        for whole in &wholes {
            shards.extend(self.shards_of(whole)?);
        }
        let is_complete = shards == BTreeSet::from_iter(names.iter().cloned());
        Ok(if is_complete { wholes } else { names.to_vec() })
    }

    /// The shards of the tensor `name` or `name.weight` in order, or none if it is not in shards.
    fn shards_of(&self, name: &str) -> Result<Vec<String>, AdminError> {
        let checkpoint = self.checkpoint.iter().filter(|own| !own.contains(name));
        let mut shards =
            Vec::from_iter(checkpoint.flat_map(|own| own.names()).filter_map(|shard| {
                let (whole, number) = split_shard(shard)?;
                let is_own = whole == name || whole.strip_suffix(".weight") == Some(name);
                is_own.then(|| (number, shard.to_owned()))
            }));
        shards.shared_sort();
        match (0..shards.len()).find(|&at| shards[at].0 != at) {
            Some(at) => Err(self.mismatch(format!(
                "shard {at} of tensor '{name}' is missing: copy or save the checkpoint again"
            ))),
            None => Ok(shards.into_iter().map(|(_, shard)| shard).collect()),
        }
    }

    /// Opens and appends a tensor: by default `weight` with `scale`, or the file's only tensor.
    fn add(&mut self, tensor: Option<&str>, scale: Option<&str>) -> Result<(), AdminError> {
        let names = tensor.map_or(Ok(Vec::new()), |name| self.shards_of(name))?;
        let scales = scale.map_or(Ok(Vec::new()), |name| self.shards_of(name))?;
        if let Some(scale) = scale.filter(|_| scales.len() != names.len()) {
            let found = of(scales.len() as u64, "shard");
            let wanted = names.len();
            return Err(self.mismatch(format!("'{scale}' has {found}, its codes have {wanted}")));
        }
        let mut shards = Vec::new();
        if let Some(checkpoint) = &mut self.checkpoint {
            for (at, name) in names.iter().enumerate() {
                shards.push(checkpoint.rows(name, scales.get(at).map(String::as_str))?);
            }
        }
        if shards.is_empty() {
            let usual = [("weight", Dtype::F8e4m3), ("scale", Dtype::U8)];
            let usual = usual.map(|(name, dtype)| Plane {
                name: name.into(),
                dtype,
                width: 0, // by name only
            });
            let wanted = Wanted {
                tensor,
                beside: scale,
                planes: tensor.is_none().then_some(&usual[..]),
                keys: KeysFrom::Position,
                ..Wanted::default()
            };
            shards.push(mneme_files::open(&self.import.base.file, &wanted)?);
        }
        let rows = shards.iter().map(RowFile::rows).sum();
        self.tensors.push(Tensor { shards, rows });
        Ok(())
    }

    fn check_columns(&self) -> Result<(), AdminError> {
        let first = self.schema(false);
        let shards = self.tensors.iter().flat_map(|tensor| &tensor.shards);
        match shards.map(schema_of).find(|schema| *schema != first) {
            Some(other) => Err(AdminError::Mismatch(format!(
                "{} has rows of {} and of {} for one table",
                self.import.base.file.display(),
                elements(&first),
                elements(&other)
            ))),
            None => Ok(()),
        }
    }

    /// Checks each tensor's row count, with or without the model's padding, and drops the padding.
    fn remove_padding(&mut self, row_multiple: Option<u64>) -> Result<(), AdminError> {
        let Some(numbers) = &self.numbers else {
            return Ok(());
        };
        let is_qwen4 = numbers.is_drawn_by(EngramModel::Qwen4Exp);
        let multiple = row_multiple.or(is_qwen4.then_some(QWEN4_ROW_MULTIPLE));
        let tensors = self.tensors.len();
        let layers = numbers.layers.len();
        // Allow no padding in a tensor of several layers: it could lie between the layers.
        let multiple = multiple.filter(|_| tensors == layers).unwrap_or(1);
        let of_layer = |layer: &EngramLayer| (format!("layer {}", layer.layer), layer.rows);
        let wanted = match tensors {
            1 => vec![("the table".to_owned(), numbers.rows())],
            _ if tensors == layers => numbers.layers.iter().map(of_layer).collect(),
            _ => {
                let line = format!("--tensor names {tensors} tensors for {layers} layers");
                return Err(AdminError::Options(line));
            }
        };
        for (tensor, (what, rows)) in self.tensors.iter_mut().zip(wanted) {
            let padded = rows.checked_next_multiple_of(multiple).unwrap_or(rows);
            if tensor.rows != rows && tensor.rows != padded {
                let padding = (padded != rows).then(|| format!(" ({padded} with padding)"));
                return Err(AdminError::Mismatch(format!(
                    "{} has {} for {what}, whose primes sum to {rows}{}",
                    self.import.base.file.display(),
                    of(tensor.rows, "row"),
                    padding.unwrap_or_default()
                )));
            }
            tensor.rows = rows;
        }
        Ok(())
    }
}

impl RowSource<AdminError> for EngramRows<'_> {
    fn total_rows(&self) -> u64 {
        self.tensors.iter().map(|tensor| tensor.rows).sum()
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        let mut next = 0;
        for tensor in &mut self.tensors {
            let end = next + tensor.rows;
            for shard in &mut tensor.shards {
                let stride = shard.row_bytes();
                shard.send_to(&mut |read| {
                    let first = next;
                    next = end.min(first + read.keys.len() as u64);
                    let rows = read.rows.slice(..(next - first) as usize * stride);
                    sink(&Batch::new(Keys::Range(first..next), rows))
                })?;
            }
        }
        Ok(())
    }
}

fn schema_of(file: &RowFile) -> RowSchema {
    let plane = |(column, name): (&Column, &str)| Plane {
        name: name.into(),
        dtype: column.dtype,
        width: column.width,
    };
    let planes = match file.columns() {
        [only] => vec![plane((only, "values"))],
        several => several.iter().zip(["weight", "scale"]).map(plane).collect(),
    };
    RowSchema { planes }
}
