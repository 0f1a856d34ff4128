//! Tensors that are spread over several `.safetensors` files, with an index that names each
//! tensor's file: `model.safetensors.index.json`, <https://huggingface.co/docs/safetensors>.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};

use super::array::Array;
use super::columns::{KeysFrom, names};
use super::{FileError, Wanted, listed, read_json, safetensors};
use crate::limits::SAFETENSORS_HEADER_BYTES_MAX;

const FORMAT: &str = "safetensors index";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Index {
    #[serde(default, rename = "metadata")]
    _metadata: Option<IgnoredAny>,
    weight_map: WeightMap,
}

/// Tensors with their files, in the index' order.
struct WeightMap(Vec<(String, String)>);

/// The tensors that an index names, each with its file.
pub(crate) fn weight_map(path: &Path) -> Result<Vec<(String, String)>, FileError> {
    let json = read_json(path, FORMAT, SAFETENSORS_HEADER_BYTES_MAX)?;
    let index: Index = serde_json::from_slice(&json)
        .map_err(|error| FileError::malformed(path, FORMAT, error.to_string()))?;
    Ok(index.weight_map.0)
}

/// The files that an index names, if it can be read.
pub(crate) fn file_names(path: &Path) -> Option<Vec<String>> {
    let entries = weight_map(path).ok()?.into_iter();
    Some(entries.map(|(_, file)| file).collect())
}

/// The tensors of an index. If particular tensors are wanted, it opens only their files and those
/// that may hold the keys. Each opened file is checked as a whole.
///
/// # Errors
/// [`FileError::Malformed`] if the index names a file outside the folder, or if a tensor is missing
/// from its file or from the index, or occurs in two files.
pub(crate) fn arrays(path: &Path, wanted: &Wanted<'_>) -> Result<Vec<Array>, FileError> {
    let malformed = |why: String| FileError::malformed(path, FORMAT, why);
    let map = &weight_map(path)?;
    let mut of_file: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (tensor, file) in map {
        if !is_plain_name(file) {
            let why = format!(
                "tensor '{tensor}' is said to be in {file:?}, which is not a plain file name"
            );
            return Err(malformed(why));
        }
        of_file.entry(file).or_default().insert(tensor);
    }
    let needed = needed(path, map, wanted)?;
    let mut arrays = Vec::new();
    for (file, named) in of_file {
        let need = match &needed {
            None => Need::Rows,
            Some(needed) => match needed.get(file) {
                Some(need) => *need,
                None => continue,
            },
        };
        match (of_shard(path, file, named, map), need) {
            (Ok(opened), _) => arrays.extend(opened),
            // An incomplete checkpoint is fine as long as the wanted rows are there.
            (Err(_), Need::Perhaps) => (),
            (Err(error), Need::Keys(name)) => {
                let why = format!("'{name}' may hold its keys (else say --no-keys): {error}");
                return Err(FileError::unsuitable(path, why));
            }
            (Err(error), Need::Rows) => return Err(error),
        }
    }
    Ok(arrays)
}

/// Why a file that the index lists is opened. If several reasons apply, the one that is declared
/// last here counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need<'a> {
    /// One of the file's tensors might hold the keys.
    Perhaps,
    /// The file has the tensor of this name, and the name clearly means keys.
    Keys(&'a str),
    /// The file has rows that are wanted.
    Rows,
}

/// Returns the files that must be opened, each with the reason. Returns `None` if `wanted` selects
/// no particular tensors, in which case all files must be opened.
fn needed<'a>(
    path: &Path,
    map: &'a [(String, String)],
    wanted: &Wanted<'_>,
) -> Result<Option<BTreeMap<&'a str, Need<'a>>>, FileError> {
    let file_of = |name: &str| {
        let found = map.iter().find(|(tensor, _)| tensor == name);
        found.map(|(_, file)| file.as_str())
    };
    let mut needed = BTreeMap::new();
    let planes = wanted.planes.unwrap_or_default().iter();
    let planes: Option<Vec<&str>> = planes.map(|plane| file_of(&plane.name)).collect();
    if let Some(tensor) = wanted.tensor {
        for name in [Some(tensor), wanted.beside].into_iter().flatten() {
            let starting = |prefix: String| {
                let found = map.iter().filter(|(tensor, _)| tensor.starts_with(&prefix));
                Some(found.map(|(_, file)| file.as_str()).collect::<Vec<_>>())
                    .filter(|f| !f.is_empty())
            };
            let files = file_of(name).map(|file| vec![file]);
            let files = files
                .or_else(|| starting(format!("{name}.")))
                .or_else(|| starting(name.into()));
            let files = files.ok_or_else(|| {
                let names = listed(map.iter().map(|(tensor, _)| tensor.as_str()));
                let why = format!("it has no tensor '{name}'; it has {names}");
                FileError::unsuitable(path, why)
            })?;
            needed.extend(files.into_iter().map(|file| (file, Need::Rows)));
        }
    } else if let Some(files) = planes.filter(|files| !files.is_empty()) {
        needed.extend(files.into_iter().map(|file| (file, Need::Rows)));
    } else {
        return Ok(None);
    }
    for (tensor, file) in map {
        let need = match wanted.keys {
            KeysFrom::Position => None,
            KeysFrom::Column(name) => (tensor == name).then_some(Need::Rows),
            _ if names::is_clear(tensor) => Some(Need::Keys(tensor)),
            _ => names::may_hold_keys(tensor).then_some(Need::Perhaps),
        };
        if let Some(need) = need {
            let known = needed.entry(file.as_str()).or_insert(need);
            *known = need.max(*known);
        }
    }
    Ok(Some(needed))
}

/// The tensors of one file, which must be those that the index names.
fn of_shard(
    path: &Path,
    file: &str,
    mut named: BTreeSet<&str>,
    map: &[(String, String)],
) -> Result<Vec<Array>, FileError> {
    let malformed = |why: String| FileError::malformed(path, FORMAT, why);
    let arrays = safetensors::arrays(&path.with_file_name(file))?;
    for array in &arrays {
        if !named.remove(array.name.as_str()) {
            let elsewhere = map.iter().find(|(name, _)| *name == array.name);
            let says = match elsewhere {
                Some((_, other)) => format!("says it is in '{other}'"),
                None => "does not name it".to_owned(),
            };
            let why = format!("tensor '{}' is in '{file}', the index {says}", array.name);
            return Err(malformed(why));
        }
    }
    match named.first() {
        Some(missing) => Err(malformed(format!("'{file}' has no tensor '{missing}'"))),
        None => Ok(arrays),
    }
}

/// Whether `name` is a bare file name, without any folder components.
pub(crate) fn is_plain_name(name: &str) -> bool {
    let path = Path::new(name);
    path.file_name()
        .is_some_and(|last| last == path.as_os_str())
}

impl<'de> Deserialize<'de> for WeightMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Entries)
    }
}

/// Reads the map entry by entry, so that a duplicate tensor is detected.
struct Entries;

impl<'de> Visitor<'de> for Entries {
    type Value = WeightMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of tensors to files")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<WeightMap, A::Error> {
        let mut entries = Vec::new();
        let mut seen = BTreeSet::new();
        while let Some((tensor, file)) = map.next_entry::<String, String>()? {
            if !seen.insert(tensor.clone()) {
                let why = format!("tensor '{tensor}' occurs twice");
                return Err(serde::de::Error::custom(why));
            }
            entries.push((tensor, file));
        }
        Ok(WeightMap(entries))
    }
}
