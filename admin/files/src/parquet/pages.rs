//! Checks the sizes that each page of a column chunk declares before the decoder sees the page. A
//! few bytes can declare gigabytes: as a page size, a run of levels, or a count of strings (I-12).

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;

use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::serialized_reader::SerializedPageReader;

use super::thrift::{CUT_OFF, I32, STRUCT, Walked, Walker};
use crate::array::{InputFile, widen};
use crate::limits::{DEFLATE_RATIO_MAX, PARQUET_ENTRIES_MAX, PARQUET_PAGE_HEADER_BYTES_MAX};

/// What the pages of one column may claim.
#[derive(Debug, Clone, Copy)]
pub(super) struct PageLimits {
    /// Bytes of a page after unpacking.
    pub page_bytes: u64,
    /// Values in one list.
    pub list_values: u64,
}

pub(super) struct CheckedPages {
    pages: SerializedPageReader<File>,
    source: Arc<InputFile>,
    codec: Compression,
    limits: PageLimits,
    /// Whether the column has repetition levels and definition levels.
    levels: [bool; 2],
    /// The first page that has not been checked, and the end of the chunk.
    offset: u64,
    end: u64,
    /// Whether the page that `pages` returns next has been checked.
    is_checked: bool,
    /// Values in the list that the last page ended with.
    run: u64,
}

/// What a page header claims.
#[derive(Default)]
struct Header {
    bytes: u64,
    is_index: bool,
    packed_bytes: u64,
    unpacked_bytes: u64,
    /// Bytes at the start of the page that are not compressed.
    level_bytes: u64,
}

fn header(bytes: &[u8]) -> Walked<Header> {
    let mut walker = Walker(bytes);
    let mut header = Header::default();
    let types = [I32, I32, I32, I32, STRUCT, STRUCT, STRUCT, STRUCT];
    walker.fields(&types, |walker, id| {
        match id {
            1 => header.is_index = walker.count()? == 1,
            2 => header.unpacked_bytes = walker.count()?,
            3 => header.packed_bytes = walker.count()?,
            5 => walker.fields(&[I32, I32, I32, I32, STRUCT], |_, _| Ok(false))?,
            8 => walker.fields(&[I32; 6], |walker, id| {
                let count = walker.count()?;
                header.level_bytes += if id >= 5 { count } else { 0 };
                Ok(true)
            })?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    header.bytes = (bytes.len() - walker.0.len()) as u64;
    Ok(header)
}

impl CheckedPages {
    pub fn new(
        source: &Arc<InputFile>,
        chunk: &ColumnChunkMetaData,
        rows: usize,
        limits: PageLimits,
    ) -> Result<Self> {
        let (offset, bytes) = chunk.byte_range();
        let end = offset.checked_add(bytes).filter(|end| *end <= source.bytes);
        let column = chunk.column_descr();
        Ok(Self {
            end: end.ok_or_else(|| ParquetError::General("it reaches beyond the file".into()))?,
            pages: SerializedPageReader::new(source.file(), chunk, rows, None)?,
            source: Arc::clone(source),
            codec: chunk.compression(),
            levels: [column.max_rep_level() > 0, column.max_def_level() > 0],
            limits,
            offset,
            is_checked: false,
            run: 0,
        })
    }

    fn read(&self, offset: u64, bytes: u64) -> Walked<Vec<u8>> {
        let mut read = vec![0; bytes.min(self.end.saturating_sub(offset)) as usize];
        self.source
            .read(&mut read, offset)
            .map_err(|error| error.to_string())?;
        Ok(read)
    }

    fn check_next_header(&mut self) -> Walked<()> {
        while !self.is_checked && self.offset < self.end {
            let header = match header(&self.read(self.offset, 512)?) {
                Err(why) if why == CUT_OFF => {
                    header(&self.read(self.offset, PARQUET_PAGE_HEADER_BYTES_MAX)?)
                }
                other => other,
            }?;
            let claimed = header.unpacked_bytes;
            let limit = self.limits.page_bytes;
            if claimed > limit {
                return Err(format!(
                    "a page claims {claimed} B, over the limit of {limit} B for a file of this size"
                ));
            }
            self.check_unpacked_size(&header)?;
            self.offset += header.bytes + header.packed_bytes;
            self.is_checked = !header.is_index;
        }
        Ok(())
    }

    /// Checks that a page unpacks to no more bytes than it claims. The `parquet` crate unpacks gzip
    /// and Brotli to their end, whatever size the page claims.
    fn check_unpacked_size(&self, header: &Header) -> Walked<()> {
        let packed = || {
            let start = self.offset + header.bytes + header.level_bytes;
            let bytes = header.packed_bytes.saturating_sub(header.level_bytes);
            self.read(start, bytes).map(io::Cursor::new)
        };
        let unpacked: Box<dyn Read> = match self.codec {
            Compression::GZIP(_)
                if header.packed_bytes * DEFLATE_RATIO_MAX > self.limits.page_bytes =>
            {
                Box::new(flate2::read::MultiGzDecoder::new(packed()?))
            }
            Compression::BROTLI(_) => Box::new(brotli::Decompressor::new(packed()?, 4096)),
            _ => return Ok(()),
        };
        // Ignore errors: the decoder reports damage, and knows whether the page is compressed.
        let mut bounded = unpacked.take(header.unpacked_bytes + 1);
        match io::copy(&mut bounded, &mut io::sink()) {
            Ok(bytes) if bytes > header.unpacked_bytes => {
                Err("a page unpacks to more bytes than it claims".into())
            }
            _ => Ok(()),
        }
    }

    fn check_page(&mut self, page: &Page) -> Walked<()> {
        let mut walker = Walker(page.buffer());
        let values = u64::from(page.num_values());
        let repetitions = match page {
            Page::DictionaryPage { buf, .. }
                if values > PARQUET_ENTRIES_MAX.min(buf.len() as u64) =>
            {
                let bytes = buf.len();
                return Err(format!("a dictionary of {bytes} B claims {values} entries"));
            }
            Page::DictionaryPage { .. } => return Ok(()),
            Page::DataPageV2 {
                rep_levels_byte_len,
                def_levels_byte_len,
                ..
            } => {
                let repetitions = walker.bytes((*rep_levels_byte_len).into())?;
                walker.bytes((*def_levels_byte_len).into())?;
                repetitions
            }
            Page::DataPage {
                rep_level_encoding,
                def_level_encoding,
                ..
            } => {
                let mut levels = [&[][..]; 2];
                for (at, encoding) in [rep_level_encoding, def_level_encoding]
                    .into_iter()
                    .enumerate()
                {
                    levels[at] = match (self.levels[at], encoding) {
                        (false, _) => continue,
                        (true, Encoding::RLE) => {
                            let length = widen(walker.bytes(4)?, false, false);
                            walker.bytes(length)?
                        }
                        // Early parquet writers packed levels without runs, with one bit per level.
                        (true, _) if values <= PARQUET_ENTRIES_MAX => return Ok(()),
                        (true, _) => return Err(format!("a page claims {values} values")),
                    };
                }
                levels[0]
            }
        };
        if self.levels[0] {
            self.check_lists(repetitions, values)?;
        }
        let blocks = match page.encoding() {
            Encoding::DELTA_LENGTH_BYTE_ARRAY => 1,
            Encoding::DELTA_BYTE_ARRAY => 2,
            _ => 0,
        };
        (0..blocks).try_for_each(|_| skip_lengths(&mut walker, values.min(PARQUET_ENTRIES_MAX)))
    }

    /// Scans the repetition levels, and fails if a list is too long. Each is one bit; 0 begins a
    /// row.
    fn check_lists(&mut self, levels: &[u8], mut left: u64) -> Walked<()> {
        let mut walker = Walker(levels);
        let limit = self.limits.list_values;
        while left > 0 && !walker.0.is_empty() {
            let head = walker.varint()?;
            let count = if head % 2 == 1 {
                let bytes = walker.bytes((head / 2).min(walker.0.len() as u64))?;
                for byte in bytes {
                    self.run = if *byte == u8::MAX { self.run + 8 } else { 0 };
                    if self.run > limit {
                        break;
                    }
                }
                8 * bytes.len() as u64
            } else {
                let count = (head / 2).min(left);
                self.run = if walker.bytes(1)? == [0] && count > 0 {
                    0
                } else {
                    self.run + count
                };
                count
            };
            left = left.saturating_sub(count);
            if self.run > limit {
                return Err(format!("it has a list of more than {limit} values"));
            }
        }
        Ok(())
    }
}

/// Skips delta-encoded lengths of strings. The decoder allocates as many as their header claims.
fn skip_lengths(walker: &mut Walker<'_>, most: u64) -> Walked<()> {
    if walker.0.is_empty() {
        return Ok(());
    }
    let block = walker.varint()?;
    let miniblocks = walker.varint()?;
    let count = walker.varint()?;
    let per_miniblock = block
        .checked_div(miniblocks)
        .filter(|n| (1..=PARQUET_ENTRIES_MAX).contains(n));
    let Some(per_miniblock) = per_miniblock.filter(|_| count <= most) else {
        return Err(format!(
            "a page claims {count} strings in blocks of {block}"
        ));
    };
    walker.varint()?;
    let mut left = count.saturating_sub(1);
    while left > 0 {
        walker.varint()?;
        for width in walker.bytes(miniblocks)? {
            if left > 0 {
                walker.bytes((u64::from(*width) * per_miniblock / 8).min(walker.0.len() as u64))?;
                left = left.saturating_sub(per_miniblock);
            }
        }
    }
    Ok(())
}

impl PageReader for CheckedPages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        self.check_next_header().map_err(ParquetError::General)?;
        self.is_checked = false;
        let page = self.pages.get_next_page()?;
        page.iter()
            .try_for_each(|page| self.check_page(page))
            .map_err(ParquetError::General)?;
        Ok(page)
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.check_next_header().map_err(ParquetError::General)?;
        self.pages.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.get_next_page().map(drop)
    }
}

impl Iterator for CheckedPages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
