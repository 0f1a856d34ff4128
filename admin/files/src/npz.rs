//! npz files: a zip container of npy members, as `numpy.savez` and `savez_compressed` write.
//!
//! Every member's checksum is verified when the file is opened. Deflated members are unpacked into
//! an anonymous temporary file, which takes disk space while the import runs.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use flate2::read::DeflateDecoder;

use super::array::{Array, InputFile};
use super::zip::{self, Method, ZipMember};
use super::{FileError, npy};
use crate::limits::DEFLATE_RATIO_MAX;

/// The arrays of a file, in the order of their bytes.
///
/// # Errors
/// [`FileError`]: a damaged container, a member that is no npy file or does not match its
/// checksum.
pub(crate) fn arrays(path: &Path) -> Result<Vec<Array>, FileError> {
    let source = InputFile::open(path)?;
    let members = zip::members(&source)?;
    // Members that are not npy files are ignored.
    let arrays = members.iter().filter_map(|member| {
        let name = member.name.strip_suffix(".npy")?;
        Some(array(&source, member, name))
    });
    arrays.collect()
}

fn array(source: &Arc<InputFile>, member: &ZipMember, name: &str) -> Result<Array, FileError> {
    let mut crc = crc32fast::Hasher::new();
    let (placed, offset) = match member.method {
        Method::Stored => {
            source.for_each_piece(member.start, member.bytes, |piece| {
                crc.update(piece);
                Ok(())
            })?;
            (Arc::clone(source), member.start)
        }
        Method::Deflated => (unpack(source, member, &mut crc)?, 0),
    };
    if crc.finalize() != member.crc {
        return Err(member.damaged(source, "does not match its checksum"));
    }
    let mut array = npy::array(&placed, offset, member.bytes)?;
    name.clone_into(&mut array.name);
    Ok(array)
}

/// Unpacks a member into an anonymous temporary file.
fn unpack(
    source: &InputFile,
    member: &ZipMember,
    crc: &mut crc32fast::Hasher,
) -> Result<Arc<InputFile>, FileError> {
    let damaged = |why| member.damaged(source, why);
    if member.bytes / DEFLATE_RATIO_MAX > member.stored_bytes {
        return Err(damaged("claims more bytes than deflate can pack"));
    }
    let packed = Span {
        source,
        left: member.start..member.end(),
    };
    // Allow one extra byte, to detect a member that is longer than it claims.
    let mut unpacked = DeflateDecoder::new(packed).take(member.bytes.saturating_add(1));
    let mut file = tempfile::tempfile().map_err(FileError::io(&source.path))?;
    let mut piece = vec![0; 1 << 20];
    let mut bytes = 0;
    loop {
        let count = match unpacked.read(&mut piece) {
            Ok(0) => break,
            Ok(count) => count,
            Err(_) => return Err(damaged("has invalid deflate data")),
        };
        crc.update(&piece[..count]);
        bytes += count as u64;
        write(&mut file, &piece[..count]).map_err(FileError::io(&source.path))?;
    }
    if bytes != member.bytes {
        return Err(damaged("unpacks to another length than it declares"));
    }
    InputFile::of(&source.path, file)
}

fn write(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)
        .map_err(|error| io::Error::new(error.kind(), format!("unpacking it: {error}")))
}

/// A range of a file, as a reader.
struct Span<'a> {
    source: &'a InputFile,
    left: Range<u64>,
}

impl Read for Span<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = (self.left.end - self.left.start).min(out.len() as u64) as usize;
        self.source
            .read(&mut out[..count], self.left.start)
            .map_err(io::Error::other)?;
        self.left.start += count as u64;
        Ok(count)
    }
}
