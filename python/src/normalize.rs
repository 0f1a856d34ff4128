//! The normalisation of token texts that Engram models publish.
//!
//! The models were trained with `tokenizers` 0.x. Its Unicode tables are part of what they learned,
//! so the crate that holds them is pinned.

use pyo3::prelude::*;
use unicode_normalization_alignments::UnicodeNormalization;
use unicode_normalization_alignments::char::is_combining_mark;

/// The published normaliser swaps a lone space for this character, and finally swaps it back.
const LONE_SPACE: char = '\u{e000}';

/// Applies NFKC and NFD, strips accents, lowers the case, collapses whitespace, and trims the text
/// unless it is a single space.
#[pyfunction]
pub fn normalize(text: &str) -> String {
    let decomposed = text.nfkc().map(|(c, _)| c).nfd().map(|(c, _)| c);
    let mut made = String::with_capacity(text.len());
    for c in decomposed
        .filter(|c| !is_combining_mark(*c))
        .flat_map(char::to_lowercase)
    {
        match c {
            ' ' | '\t' | '\r' | '\n' if made.ends_with(' ') => (),
            '\t' | '\r' | '\n' => made.push(' '),
            other => made.push(other),
        }
    }
    match made.as_str() {
        " " => made,
        text => text.trim().replace(LONE_SPACE, " "),
    }
}
