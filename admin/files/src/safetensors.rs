//! Headers of `.safetensors` files: read strictly, written for streaming.
//!
//! The `safetensors` crate needs the whole file in memory, and accepts two tensors of one name by
//! keeping the last. This crate streams rows and refuses such files, so it uses the `safetensors`
//! crate only for the sizes of dtypes.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use safetensors::Dtype as FileDtype;
use serde::Deserialize;
use serde::de::value::{Error as WordError, StrDeserializer};
use serde::de::{Deserializer, IntoDeserializer, MapAccess, Visitor};

use super::FileError;
use super::array::{Array, InputFile, size_of_array};
use super::element::Element;
use crate::limits::SAFETENSORS_HEADER_BYTES_MAX;

/// A tensor as the header describes it.
#[derive(Debug, Deserialize)]
struct Described {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: (u64, u64),
}

/// The JSON text at the start of a file.
fn header(source: &InputFile) -> Result<Vec<u8>, FileError> {
    let malformed = |why: String| FileError::malformed(&source.path, "safetensors", why);
    let file_bytes = source.bytes;
    if file_bytes < 8 {
        return Err(malformed(format!(
            "it is empty or cut short, at {file_bytes} B"
        )));
    }
    let length = u64::from_le_bytes(source.read_array(0)?);
    if length > SAFETENSORS_HEADER_BYTES_MAX || length > file_bytes - 8 {
        let why = format!("a header of {length} B does not fit the file of {file_bytes} B");
        return Err(malformed(why));
    }
    let mut json = vec![0; length as usize]; // the file has these bytes
    source.read(&mut json, 8)?;
    Ok(json)
}

/// Returns the value of the key `name` in the file's metadata, if it is present.
pub(crate) fn note(path: &Path, name: &str) -> Result<Option<String>, FileError> {
    #[derive(Deserialize)]
    struct Header {
        #[serde(rename = "__metadata__")]
        notes: std::collections::BTreeMap<String, String>,
    }
    let header = serde_json::from_slice::<Header>(&header(&*InputFile::open(path)?)?).ok();
    Ok(header.and_then(|mut header| header.notes.remove(name)))
}

/// Checks the layout of a whole file, and returns its tensors in the order of their bytes.
///
/// # Errors
/// [`FileError::Io`] and [`FileError::Malformed`].
pub(crate) fn arrays(path: &Path) -> Result<Vec<Array>, FileError> {
    let malformed = |why: String| FileError::malformed(path, "safetensors", why);
    let source = InputFile::open(path)?;
    let json = header(&source)?;
    let mut arrays = parse(&json, &source).map_err(malformed)?;
    for array in arrays.iter_mut().filter(|own| own.name == STRING_IDS) {
        if let ("U8", &[rows, bytes @ 1..=0xFFFF]) = (&*array.written, &array.shape[..]) {
            array.element = Element::Text {
                bytes: bytes as u32,
                wide: false,
            };
            array.name = super::rows::KEYS.into();
            array.shape = vec![rows];
        }
    }
    Ok(arrays)
}

/// The format has no strings: this tensor of bytes has a row of zero-padded UTF-8 for each id.
pub(crate) const STRING_IDS: &str = "keys.utf8";

/// Parses the JSON header of a file; tensors in the order of their bytes.
///
/// # Errors
/// The header has duplicate names, unknown dtypes, overlaps, holes or sizes that do not match
/// shapes, or the file is too short or too long.
fn parse(json: &[u8], source: &Arc<InputFile>) -> Result<Vec<Array>, String> {
    let data_start = 8 + json.len() as u64;
    let mut de = serde_json::Deserializer::from_slice(json);
    let mut by_offset = (&mut de)
        .deserialize_map(Entries)
        .and_then(|entries| de.end().map(|()| entries))
        .map_err(|error| format!("its header: {error}"))?;
    by_offset.sort_by_key(|(_, described)| described.data_offsets);
    let mut end = 0;
    let mut before = "the header".to_owned();
    let mut arrays = Vec::with_capacity(by_offset.len());
    for (name, described) in by_offset {
        let (from, to) = described.data_offsets;
        if from < end {
            return Err(format!("tensor '{name}' overlaps {before}"));
        }
        if from > end {
            return Err(format!("a gap of {} B after {before}", from - end));
        }
        let want = tensor_bytes(&described.dtype, &described.shape)
            .map_err(|why| format!("tensor '{name}' {why}"))?;
        let Described { dtype, shape, .. } = described;
        if to.checked_sub(from) != Some(want) {
            return Err(format!(
                "tensor '{name}': {shape:?} {dtype} takes {want} B, its offsets span {from}..{to}"
            ));
        }
        end = to;
        before = format!("tensor '{name}'");
        arrays.push(Array {
            name,
            element: Element::of_safetensors(&dtype),
            written: dtype,
            shape,
            fortran: false,
            swap: false,
            source: Arc::clone(source),
            offset: data_start.saturating_add(from),
        });
    }
    let want = data_start.saturating_add(end);
    let file_bytes = source.bytes;
    if want != file_bytes {
        return Err(format!(
            "its header describes {want} B, the file has {file_bytes} B"
        ));
    }
    Ok(arrays)
}

/// Bytes of a tensor, or what is wrong with it.
fn tensor_bytes(dtype: &str, shape: &[u64]) -> Result<u64, String> {
    let word: StrDeserializer<'_, WordError> = dtype.into_deserializer();
    let known =
        FileDtype::deserialize(word).map_err(|_| format!("is of unknown dtype {dtype:?}"))?;
    let bits = size_of_array(known.bitsize() as u64, shape)
        .ok_or_else(|| format!("of shape {shape:?} has a size that overflows 64 bits"))?;
    if bits.is_multiple_of(8) {
        return Ok(bits / 8);
    }
    Err(format!("of {shape:?} {dtype} is no whole number of bytes"))
}

/// Reads the header's map entry by entry, so that a duplicate name is detected.
struct Entries;

impl<'de> Visitor<'de> for Entries {
    type Value = Vec<(String, Described)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of tensors")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        let mut seen = std::collections::HashSet::new();
        while let Some(name) = map.next_key::<String>()? {
            if !seen.insert(name.clone()) {
                let why = format!("tensor '{name}' occurs twice");
                return Err(serde::de::Error::custom(why));
            }
            if name == "__metadata__" {
                map.next_value::<serde::de::IgnoredAny>()?;
                continue;
            }
            let described = map
                .next_value::<Described>()
                .map_err(|error| serde::de::Error::custom(format!("tensor '{name}': {error}")))?;
            entries.push((name, described));
        }
        Ok(entries)
    }
}

/// A tensor to be written.
pub(crate) struct Written<'a> {
    /// The tensor's name.
    pub name: &'a str,
    /// The format's word for its dtype.
    pub dtype: &'a str,
    /// Lengths of the axes.
    pub shape: Vec<u64>,
    /// The tensor's bytes.
    pub bytes: u64,
}

impl<'a> Written<'a> {
    /// Describes a copy of a tensor that [`arrays`] has returned.
    pub fn like(array: &'a Array) -> Self {
        Self {
            name: &array.name,
            dtype: &array.written,
            shape: array.shape.clone(),
            bytes: tensor_bytes(&array.written, &array.shape).expect("its header was checked"),
        }
    }
}

/// Builds the header of a file that holds `tensors` in this order. Returns the header and each
/// tensor's offset. The data starts at a multiple of 8 B.
pub(crate) fn write(tensors: &[Written<'_>], notes: &[(&str, String)]) -> (Vec<u8>, Vec<u64>) {
    let mut end = 0u64;
    let mut starts = Vec::with_capacity(tensors.len());
    let mut map = serde_json::Map::new();
    if !notes.is_empty() {
        map.insert("__metadata__".into(), notes.iter().cloned().collect());
    }
    for tensor in tensors {
        let info = serde_json::json!({
            "dtype": tensor.dtype,
            "shape": tensor.shape,
            "data_offsets": [end, end + tensor.bytes],
        });
        map.insert(tensor.name.to_owned(), info);
        starts.push(end);
        end += tensor.bytes;
    }
    let mut json = serde_json::to_vec(&map).expect("a map of plain values is JSON");
    json.resize(json.len().next_multiple_of(8), b' ');
    let mut out = (json.len() as u64).to_le_bytes().to_vec();
    out.extend_from_slice(&json);
    let data_start = out.len() as u64;
    (out, starts.iter().map(|start| data_start + start).collect())
}
