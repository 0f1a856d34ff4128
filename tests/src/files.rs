//! Writes and reads safetensors and npy files without the product's code, as an independent check
//! of the formats.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

/// A tensor: name, dtype as the format writes it (`F32`, `U8`, `U64`), shape and raw bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tensor {
    /// The tensor's name.
    pub name: String,
    /// The tensor's dtype.
    pub dtype: String,
    /// The tensor's shape.
    pub shape: Vec<usize>,
    /// Row-major, little-endian.
    pub bytes: Vec<u8>,
}

impl Tensor {
    /// A tensor of any dtype.
    #[must_use]
    pub fn new(name: &str, dtype: &str, shape: &[usize], bytes: Vec<u8>) -> Self {
        Self {
            name: name.into(),
            dtype: dtype.into(),
            shape: shape.to_vec(),
            bytes,
        }
    }

    /// A tensor of f32 by their bits.
    #[must_use]
    pub fn f32(name: &str, shape: &[usize], values: impl IntoIterator<Item = f32>) -> Self {
        let bytes = f32_bytes(&Vec::from_iter(values));
        Self::new(name, "F32", shape, bytes)
    }
}

/// Writes tensors one after the other.
pub fn write_safetensors(path: &Path, tensors: &[Tensor]) {
    let mut header = Map::new();
    let mut data = Vec::new();
    for t in tensors {
        let start = data.len();
        data.extend_from_slice(&t.bytes);
        let offsets = [start, data.len()];
        let entry = json!({"dtype": t.dtype, "shape": t.shape, "data_offsets": offsets});
        header.insert(t.name.clone(), entry);
    }
    write_safetensors_raw(path, &Value::Object(header).to_string(), &data);
}

/// Writes a header as it is, right or wrong.
pub fn write_safetensors_raw(path: &Path, header: &str, data: &[u8]) {
    let size = (header.len() as u64).to_le_bytes();
    std::fs::write(path, [&size, header.as_bytes(), data].concat()).expect("writable");
}

/// Reads every tensor of a file.
///
/// # Panics
/// If the file is not well formed.
#[must_use]
pub fn read_safetensors(path: &Path) -> Vec<Tensor> {
    let bytes = std::fs::read(path).expect("a file");
    let (size, rest) = bytes.split_first_chunk::<8>().expect("a header's size");
    let size = usize::try_from(u64::from_le_bytes(*size)).expect("a sane size");
    let (header, data) = rest.split_at(size);
    let header: Map<String, Value> = serde_json::from_slice(header).expect("a JSON header");
    let entries = header
        .into_iter()
        .filter(|(name, _)| name != "__metadata__");
    let number = |v: &Value| usize::try_from(v.as_u64().expect("a number")).expect("64 bits");
    entries
        .map(|(name, entry)| {
            let numbers = |key: &str| {
                let list = entry[key].as_array().expect("a list");
                list.iter().map(number).collect::<Vec<_>>()
            };
            let offsets = numbers("data_offsets");
            Tensor {
                name,
                dtype: entry["dtype"].as_str().expect("a string").to_owned(),
                shape: numbers("shape"),
                bytes: data[offsets[0]..offsets[1]].to_vec(),
            }
        })
        .collect()
}

/// Writes an npy file of version 1.0 with this header dictionary.
pub fn write_npy_raw(path: &Path, dictionary: &str, data: &[u8]) {
    let unpadded = 10 + dictionary.len() + 1;
    let padding = " ".repeat(unpadded.next_multiple_of(64) - unpadded);
    let header = format!("{dictionary}{padding}\n");
    let size = u16::try_from(header.len())
        .expect("a short header")
        .to_le_bytes();
    let bytes = [&b"\x93NUMPY\x01\x00"[..], &size, header.as_bytes(), data].concat();
    std::fs::write(path, bytes).expect("writable");
}

/// Writes a C-ordered array of `descr` (`<f4`, `<u8`, `|u1`).
pub fn write_npy(path: &Path, descr: &str, shape: &[usize], data: &[u8]) {
    let sizes: Vec<String> = shape.iter().map(|n| format!("{n},")).collect();
    let shape = sizes.join(" ");
    let dictionary =
        format!("{{'descr': '{descr}', 'fortran_order': False, 'shape': ({shape}), }}");
    write_npy_raw(path, &dictionary, data);
}

/// The header dictionary and the data of an npy file.
///
/// # Panics
/// If the file is not well formed.
#[must_use]
pub fn read_npy(path: &Path) -> (String, Vec<u8>) {
    let bytes = std::fs::read(path).expect("a file");
    assert_eq!(&bytes[..6], b"\x93NUMPY");
    let (start, size) = match bytes[6] {
        1 => (10, usize::from(u16::from_le_bytes([bytes[8], bytes[9]]))),
        _ => {
            let size = u32::from_le_bytes(bytes[8..12].try_into().expect("four bytes"));
            (12, size as usize)
        }
    };
    let header = String::from_utf8(bytes[start..start + size].to_vec()).expect("text");
    (header, bytes[start + size..].to_vec())
}

/// Little-endian f32 bytes.
#[must_use]
pub fn f32_bytes(values: &[f32]) -> Vec<u8> {
    // An unoptimized loop over the values would take seconds for a large table.
    const { assert!(cfg!(target_endian = "little")) };
    zerocopy::IntoBytes::as_bytes(values).to_vec()
}

/// Writes an npy file of f32.
pub fn write_f32_npy(path: &Path, shape: &[usize], values: &[f32]) {
    write_npy(path, "<f4", shape, &f32_bytes(values));
}

/// Writes an npy file of f32 in which every element is `value`.
pub fn write_filled_npy(path: &Path, shape: &[usize], value: f32) {
    let bytes = value.to_le_bytes().repeat(shape.iter().product());
    write_npy(path, "<f4", shape, &bytes);
}

/// All files below `folder`, sorted. A folder that does not exist has none.
#[must_use]
pub fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        found.extend(files_below(&path));
        found.extend(path.is_file().then_some(path));
    }
    found.sort();
    found
}

/// Flips the lowest bit of the byte at offset `at`, in place.
pub fn flip_bit(path: &Path, at: u64) {
    let file = std::fs::File::options().read(true).write(true).open(path);
    let file = file.expect("a file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("long enough");
    file.write_all_at(&[byte[0] ^ 1], at).expect("writable");
}
