//! Small models as files, and the commands that make their tables.

use std::path::PathBuf;

use mneme_tests::Fleet;
use mneme_tests::files::{Tensor, write_safetensors};
use serde_json::Value;

/// The reference's vectors.
pub fn golden(which: &str) -> Value {
    let text = include_str!("../../../proto/golden/engram.json");
    let all: Value = serde_json::from_str(text).expect("golden file");
    all[which].clone()
}

/// The command-line parameters of a small model (420 rows in its first layer), for these layers.
pub fn parameters(layers: &'static str) -> Vec<&'static str> {
    let fixed = "--vocab 1000 --heads 2 --sizes 100,100 --pad 2 --layers";
    fixed.split(' ').chain([layers]).collect()
}

/// Writes tensors to a file of the cluster's directory; returns its path.
pub fn write(dev: &Fleet, name: &str, tensors: &[Tensor]) -> String {
    let path: PathBuf = dev.path(name);
    write_safetensors(&path, tensors);
    path.to_str().expect("UTF-8").to_owned()
}

/// Rows `from..to`, row `i` being `[i, i + 0.5]`.
pub fn halves(name: &str, from: usize, to: usize) -> Tensor {
    let values = (from..to).flat_map(|i| [i as f32, i as f32 + 0.5]);
    Tensor::f32(name, &[to - from, 2], values)
}

/// Bytes of a tensor of rows: each a function of its row, column and salt.
pub fn bytes(name: &str, dtype: &str, rows: usize, width: usize, salt: usize) -> Tensor {
    let byte = |at: usize| ((at / width) * 7 + (at % width) * 3 + salt) as u8;
    Tensor {
        name: name.into(),
        dtype: dtype.into(),
        shape: vec![rows, width],
        bytes: (0..rows * width).map(byte).collect(),
    }
}
