//! The containers of npz files: zip with its 64-bit extension, no encryption, members stored or
//! deflated. Names, bounds and overlaps are checked before a member is looked at.

use std::collections::HashSet;

use super::FileError;
use super::array::{InputFile, widen};
use crate::limits::{ZIP_DIRECTORY_BYTES_MAX, ZIP_MEMBERS_MAX};

const LOCAL: &[u8; 4] = b"PK\x03\x04";
const CENTRAL: &[u8; 4] = b"PK\x01\x02";
const END: &[u8; 4] = b"PK\x05\x06";
const END_64: &[u8; 4] = b"PK\x06\x06";
const LOCATOR_64: &[u8; 4] = b"PK\x06\x07";

const LOCAL_BYTES: u64 = 30;
const CENTRAL_BYTES: usize = 46;
const END_BYTES: usize = 22;
const END_64_BYTES: usize = 56;
const LOCATOR_64_BYTES: u64 = 20;
/// A 32-bit field has this value if its real value is in the 64-bit extension.
const IN_EXTENSION: u64 = 0xFFFF_FFFF;
const EXTENSION: u16 = 1;
/// The version of the format that has the 64-bit extension.
const VERSION_64: u16 = 45;
/// The date of every member is 1980-01-01, as numpy writes it. Two exports of the same rows
/// therefore have the same bytes.
const DATE: u16 = 0x21;

/// How a member's bytes are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    /// Uncompressed.
    Stored,
    /// RFC 1951.
    Deflated,
}

/// A member of a container.
#[derive(Debug, Clone)]
pub(crate) struct ZipMember {
    /// The member's name.
    pub name: String,
    /// How it is kept.
    pub method: Method,
    /// The offset of its local header.
    header: u64,
    /// The offset of its stored bytes, once [`locate`] has found it.
    pub start: u64,
    /// The length of its stored bytes, which may be compressed.
    pub stored_bytes: u64,
    /// Bytes of its content.
    pub bytes: u64,
    /// CRC-32 of its content.
    pub crc: u32,
}

impl ZipMember {
    pub const fn end(&self) -> u64 {
        self.start + self.stored_bytes
    }

    /// The error about this member of `source`. `why` follows the member's name.
    pub fn damaged(&self, source: &InputFile, why: &str) -> FileError {
        FileError::malformed(&source.path, "npz", format!("member '{}' {why}", self.name))
    }
}

/// Reads little-endian numbers at offsets. A field past the end reads as 0; callers check lengths
/// first.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn number(&self, at: usize, bytes: usize) -> u64 {
        let field = self.0.get(at..at + bytes);
        field.map_or(0, |field| widen(field, false, false))
    }

    fn u16(&self, at: usize) -> u16 {
        self.number(at, 2) as u16
    }

    fn u32(&self, at: usize) -> u64 {
        self.number(at, 4)
    }

    fn u64(&self, at: usize) -> u64 {
        self.number(at, 8)
    }
}

/// Where the directory is and how many members it lists.
struct Directory {
    start: u64,
    bytes: u64,
    members: u64,
}

/// The members of a file, in the order of their bytes.
///
/// # Errors
/// [`FileError::Malformed`] if it is not a zip file, or has bad bounds, overlapping members, a
/// duplicate name or an unknown compression method.
pub(crate) fn members(source: &InputFile) -> Result<Vec<ZipMember>, FileError> {
    let malformed = |why: String| FileError::malformed(&source.path, "npz", why);
    let directory = directory(source)?;
    let limit = ZIP_DIRECTORY_BYTES_MAX;
    if directory.bytes > limit || directory.members > ZIP_MEMBERS_MAX {
        return Err(malformed(format!(
            "a directory of {} members in {} B is over the limit of {ZIP_MEMBERS_MAX} in {limit} B",
            directory.members, directory.bytes
        )));
    }
    let mut bytes = vec![0; directory.bytes as usize]; // bounded just now
    source.read(&mut bytes, directory.start)?;
    let mut rest = &bytes[..];
    let mut found = Vec::new();
    for _ in 0..directory.members {
        let (mut member, after) = entry(rest).map_err(malformed)?;
        member.start = locate(source, &member, directory.start)?;
        found.push(member);
        rest = after;
    }
    if !rest.is_empty() {
        return Err(malformed("its directory goes on after its members".into()));
    }
    let mut seen = HashSet::new();
    if let Some(twice) = found.iter().find(|m| !seen.insert(m.name.as_str())) {
        return Err(malformed(format!("member '{}' occurs twice", twice.name)));
    }
    found.sort_by_key(|member| (member.header, member.end()));
    if let Some([before, after]) = found.array_windows().find(|[a, b]| b.header < a.end()) {
        let why = format!("members overlap: {}, {}", before.name, after.name);
        return Err(malformed(why));
    }
    Ok(found)
}

fn directory(source: &InputFile) -> Result<Directory, FileError> {
    let malformed = |why: &str| FileError::malformed(&source.path, "npz", why);
    let tail_bytes = source.bytes.min(END_BYTES as u64 + u64::from(u16::MAX));
    let tail_start = source.bytes - tail_bytes;
    let mut tail = vec![0; tail_bytes as usize];
    source.read(&mut tail, tail_start)?;
    // The trailing comment may contain anything, so accept only an end record whose comment length
    // matches the rest of the file.
    let is_end = |at: &usize| {
        let end = &tail[*at..];
        let comment = usize::from(Fields(end).u16(20));
        end.starts_with(END) && end.len() == END_BYTES + comment
    };
    let last = tail.len().checked_sub(END_BYTES);
    let at = last.and_then(|last| (0..=last).rev().find(is_end));
    let at = at.ok_or_else(|| malformed("it does not end as a zip file does"))?;
    let end = Fields(&tail[at..]);
    let end_start = tail_start + at as u64;
    let mut found = Directory {
        start: end.u32(16),
        bytes: end.u32(12),
        members: u64::from(end.u16(10)),
    };
    let mut limit = end_start;
    let extended = found.start == IN_EXTENSION
        || found.bytes == IN_EXTENSION
        || found.members == u64::from(u16::MAX);
    // Python writes 64-bit records from 2 GiB on, but below 4 GiB the end record does not announce
    // them.
    if extended || found.start + found.bytes != end_start {
        let cut = || malformed("its directory is not where it should be");
        let locator_start = end_start.checked_sub(LOCATOR_64_BYTES).ok_or_else(cut)?;
        let locator: [u8; LOCATOR_64_BYTES as usize] = source.read_array(locator_start)?;
        limit = Fields(&locator).u64(8);
        let fits = limit.checked_add(END_64_BYTES as u64);
        if !locator.starts_with(LOCATOR_64) || fits.is_none_or(|fits| fits > locator_start) {
            return Err(cut());
        }
        let end: [u8; END_64_BYTES] = source.read_array(limit)?;
        if !end.starts_with(END_64) {
            return Err(cut());
        }
        let end = Fields(&end);
        found = Directory {
            start: end.u64(48),
            bytes: end.u64(40),
            members: end.u64(32),
        };
    }
    if found.start.checked_add(found.bytes) != Some(limit) {
        return Err(malformed("its directory is not where it should be"));
    }
    Ok(found)
}

/// Parses the directory entry at the start of `bytes`. Returns its member and the remaining bytes.
fn entry(bytes: &[u8]) -> Result<(ZipMember, &[u8]), String> {
    let cut = || "its directory ends within a member".to_owned();
    let fixed = Fields(bytes.get(..CENTRAL_BYTES).ok_or_else(cut)?);
    if !bytes.starts_with(CENTRAL) {
        return Err("its directory has an entry that is not a member".into());
    }
    let lengths = [28, 30, 32].map(|at| usize::from(fixed.u16(at)));
    let rest = &bytes[CENTRAL_BYTES..];
    let (name, rest) = rest.split_at_checked(lengths[0]).ok_or_else(cut)?;
    let (extra, rest) = rest.split_at_checked(lengths[1]).ok_or_else(cut)?;
    let (_, rest) = rest.split_at_checked(lengths[2]).ok_or_else(cut)?;
    let name = std::str::from_utf8(name)
        .map_err(|_| "a member's name is not UTF-8")?
        .to_owned();
    if fixed.u16(8) & 1 != 0 {
        return Err(format!("member '{name}' is encrypted"));
    }
    let method = match fixed.u16(10) {
        0 => Method::Stored,
        8 => Method::Deflated,
        other => {
            return Err(format!(
                "member '{name}' uses the unknown compression method {other}"
            ));
        }
    };
    let [bytes, kept, header] = extended([fixed.u32(24), fixed.u32(20), fixed.u32(42)], extra)
        .ok_or_else(|| format!("member '{name}' lacks its 64-bit sizes"))?;
    let member = ZipMember {
        name,
        method,
        header,
        start: 0,
        stored_bytes: kept,
        bytes,
        crc: fixed.u32(16) as u32,
    };
    Ok((member, rest))
}

/// Reads the fields that are marked `IN_EXTENSION` from the 64-bit extension. The extension holds
/// only the marked fields, in the order of `fields`.
fn extended(mut fields: [u64; 3], mut extra: &[u8]) -> Option<[u64; 3]> {
    if !fields.contains(&IN_EXTENSION) {
        return Some(fields);
    }
    loop {
        let head = Fields(extra.get(..4)?);
        let body = extra.get(4..4 + usize::from(head.u16(2)))?;
        if head.u16(0) == EXTENSION {
            let mut words = body.as_chunks().0.iter().copied().map(u64::from_le_bytes);
            for field in fields.iter_mut().filter(|field| **field == IN_EXTENSION) {
                *field = words.next()?;
            }
            return Some(fields);
        }
        extra = &extra[4 + body.len()..];
    }
}

/// Returns the offset of a member's bytes, which follow its local header and end by `end`.
fn locate(source: &InputFile, member: &ZipMember, end: u64) -> Result<u64, FileError> {
    let skip = |offset: u64, bytes| {
        let after = offset.checked_add(bytes).filter(|after| *after <= end);
        after.ok_or_else(|| member.damaged(source, "is not within the file"))
    };
    let after = skip(member.header, LOCAL_BYTES)?;
    let local: [u8; LOCAL_BYTES as usize] = source.read_array(member.header)?;
    if !local.starts_with(LOCAL) {
        return Err(member.damaged(source, "has no header where the directory says"));
    }
    let local = Fields(&local);
    let start = after + u64::from(local.u16(26)) + u64::from(local.u16(28));
    skip(start, member.stored_bytes)?;
    if member.method == Method::Stored && member.stored_bytes != member.bytes {
        return Err(member.damaged(source, "is stored with another length than it declares"));
    }
    Ok(start)
}

/// A member to be written, stored.
#[derive(Debug)]
pub(crate) struct Written {
    /// The member's name.
    pub name: String,
    /// Bytes of its content.
    pub bytes: u64,
    /// CRC-32 of its content.
    pub crc: u32,
}

impl Written {
    /// Bytes that its local header takes before the content.
    pub fn header_bytes(&self) -> u64 {
        LOCAL_BYTES + self.name.len() as u64 + 20
    }

    /// The local header.
    pub fn header(&self) -> Vec<u8> {
        let mut out = LOCAL.to_vec();
        out.extend_from_slice(&VERSION_64.to_le_bytes());
        self.shared_fields(&mut out, 20);
        out.extend_from_slice(self.name.as_bytes());
        extension(&mut out, &[self.bytes, self.bytes]);
        out
    }

    /// Appends the fields from the flags to the extra field's length, which both headers share.
    fn shared_fields(&self, out: &mut Vec<u8>, extra: u16) {
        for half in [0, 0, 0, DATE] {
            out.extend_from_slice(&half.to_le_bytes());
        }
        out.extend_from_slice(&self.crc.to_le_bytes());
        out.extend_from_slice(&[0xFF; 8]);
        let name = u16::try_from(self.name.len()).expect("planes have short names");
        out.extend_from_slice(&name.to_le_bytes());
        out.extend_from_slice(&extra.to_le_bytes());
    }
}

fn extension(out: &mut Vec<u8>, words: &[u64]) {
    out.extend_from_slice(&EXTENSION.to_le_bytes());
    out.extend_from_slice(&(words.len() as u16 * 8).to_le_bytes());
    for word in words {
        out.extend_from_slice(&word.to_le_bytes());
    }
}

/// Builds the central directory and end records, to be written at offset `start`, right after the
/// last member. All sizes are written in 64 bits.
pub(crate) fn end(members: &[Written], start: u64) -> Vec<u8> {
    let mut out = Vec::new();
    let mut header = 0u64;
    for member in members {
        out.extend_from_slice(CENTRAL);
        out.extend_from_slice(&VERSION_64.to_le_bytes());
        out.extend_from_slice(&VERSION_64.to_le_bytes());
        member.shared_fields(&mut out, 28);
        // These fields say that there is no comment, that the member is on the first disk, that it
        // has no attributes, and that its offset is in the extension.
        out.extend_from_slice(&[0; 10]);
        out.extend_from_slice(&[0xFF; 4]);
        out.extend_from_slice(member.name.as_bytes());
        extension(&mut out, &[member.bytes, member.bytes, header]);
        header += member.header_bytes() + member.bytes;
    }
    let directory = out.len() as u64;
    out.extend_from_slice(END_64);
    out.extend_from_slice(&(END_64_BYTES as u64 - 12).to_le_bytes());
    out.extend_from_slice(&VERSION_64.to_le_bytes());
    out.extend_from_slice(&VERSION_64.to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    for word in [members.len() as u64, members.len() as u64, directory, start] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.extend_from_slice(LOCATOR_64);
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&(start + directory).to_le_bytes());
    out.extend_from_slice(&1u32.to_le_bytes());
    out.extend_from_slice(END);
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&[0xFF; 12]);
    out.extend_from_slice(&[0; 2]);
    out
}
