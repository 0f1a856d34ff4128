//! Reads hand-written JSON documents of bounded size, with or without a byte order mark.

use std::path::Path;

use super::FileError;
use super::array::InputFile;

/// The UTF-8 byte order mark, which some editors write.
const MARK: &[u8] = b"\xEF\xBB\xBF";

pub(crate) const UTF_16: &str = "it is UTF-16: save it as UTF-8";

/// The text of a document of at most `bytes_max` bytes, without a byte order mark.
///
/// # Errors
/// [`FileError`] for a file that cannot be read, that is larger, or that is UTF-16.
pub fn read_json(path: &Path, format: &'static str, bytes_max: u64) -> Result<Vec<u8>, FileError> {
    let source = InputFile::open(path)?;
    if source.bytes > bytes_max {
        let why = format!("it has over {bytes_max} B");
        return Err(FileError::malformed(path, format, why));
    }
    let mut text = vec![0; source.bytes as usize]; // bounded just now
    source.read(&mut text, 0)?;
    if text.starts_with(b"\xFF\xFE") || text.starts_with(b"\xFE\xFF") {
        return Err(FileError::malformed(path, format, UTF_16));
    }
    if text.starts_with(MARK) {
        text.drain(..MARK.len());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_however_it_was_saved() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("text.json");
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).expect("writable");
            read_json(&path, "manifest", 8).map_err(|e| e.to_string())
        };
        assert_eq!(read(b"{}"), Ok(b"{}".to_vec()));
        assert_eq!(read(b"\xEF\xBB\xBF{}"), Ok(b"{}".to_vec()));
        assert!(read(b"\xFF\xFE{\0}\0").is_err_and(|e| e.contains("save it as UTF-8")));
        assert!(read(b"123456789").is_err_and(|e| e.contains("over 8 B")));
    }
}
