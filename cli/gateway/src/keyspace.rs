//! The commands about all keys: `SCAN` and `DBSIZE`.
//!
//! A cursor holds all that a scan needs, so any gateway can go on with it. From its lowest bit:
//!
//! * 16 bits: the *tag*, the low bits of a table's id. Tables are scanned in tag order.
//! * 12 bits: a hash of the shard's *mark*. If rows change slots, it changes and the shard is
//!   scanned again.
//! * 36 bits: `slot * shards + shard`, where the shards are those of all tables with that tag.

use std::rc::Rc;

use futures::{StreamExt, TryStreamExt, stream};
use mneme_client::{ClientError, Refusal, ScanRows, TableId, TableState};
use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::mix64::mix64;

use crate::failure::{Failure, is_missing};
use crate::glob;
use crate::keys::decimal;
use crate::limits::{
    DESCRIBED_AT_ONCE, PATTERN_BYTES_MAX, SCAN_COUNT_DEFAULT, SCAN_COUNT_MAX, SCAN_STEPS_MAX,
};
use crate::reply::{Replies, quoted};
use crate::request::Request;
use crate::tables::{Listed, Tables, Target};

const TAG_BITS: u32 = u16::BITS;
const CHECK_BITS: u32 = 12;
const POSITION_BITS: u32 = u64::BITS - TAG_BITS - CHECK_BITS;

#[derive(Debug, Clone, Copy)]
struct Cursor {
    tag: u16,
    check: u64,
    position: u64,
}

impl Cursor {
    const fn of(number: u64) -> Self {
        Self {
            tag: number as u16,
            check: number >> TAG_BITS & ((1 << CHECK_BITS) - 1),
            position: number >> (TAG_BITS + CHECK_BITS),
        }
    }

    const fn number(self) -> u64 {
        (self.position << CHECK_BITS | self.check) << TAG_BITS | self.tag as u64
    }
}

const fn tag(table: &Listed) -> u16 {
    table.id.0 as u16
}

fn check_of(table: TableId, mark: u64) -> u64 {
    mix64(mix64(table.0) ^ mark) >> (u64::BITS - CHECK_BITS)
}

/// One `SCAN`.
#[derive(Debug)]
pub(crate) struct Scan<'a> {
    cursor: Cursor,
    pattern: &'a [u8],
    /// The rows that are still to be looked at.
    count: usize,
    wants_strings: bool,
    keys: Vec<String>,
}

impl<'a> Scan<'a> {
    pub(crate) fn parse(request: Request<'a>) -> Result<Self, Failure> {
        let mut arguments = request.arguments();
        let cursor = arguments.next().and_then(decimal);
        let mut scan = Self {
            cursor: Cursor::of(cursor.ok_or("invalid cursor".to_owned())?),
            pattern: b"*",
            count: SCAN_COUNT_DEFAULT,
            wants_strings: true,
            keys: Vec::new(),
        };
        while let Some(option) = arguments.next() {
            let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
            let value = arguments.next();
            match (value, value.and_then(decimal)) {
                (Some(pattern), _) if is("match") && pattern.len() <= PATTERN_BYTES_MAX => {
                    scan.pattern = pattern;
                }
                (_, Some(count @ 1..)) if is("count") => {
                    scan.count = count.min(SCAN_COUNT_MAX as u64) as usize;
                }
                (Some(kind), _) if is("type") => {
                    scan.wants_strings = kind.eq_ignore_ascii_case(b"string");
                }
                _ => {
                    return Err(Failure::from(format!(
                        "syntax error at {}: SCAN takes MATCH with at most {PATTERN_BYTES_MAX} \
                         bytes, COUNT from 1, and TYPE",
                        quoted(option)
                    )));
                }
            }
        }
        Ok(scan)
    }

    /// The memory that the keys, the reply and the rows of one step may take.
    pub(crate) const fn bytes_max(&self) -> usize {
        3 * self.count * ID_BYTES_MAX
    }

    pub(crate) async fn answer(
        mut self,
        tables: &Tables,
        replies: &mut Replies,
    ) -> Result<(), Failure> {
        let next = if self.wants_strings {
            self.advance(tables).await?
        } else {
            0
        };
        replies.array(2);
        replies.text(&next.to_string());
        replies.array(self.keys.len());
        self.keys.iter().for_each(|key| replies.text(key));
        Ok(())
    }

    /// Collects keys, and returns the next cursor.
    async fn advance(&mut self, tables: &Tables) -> Result<u64, Failure> {
        // The cached table list suffices within a table. The next table comes from a fresh list.
        let own = self.cursor.tag;
        let has_own = |listed: &Rc<[Listed]>| listed.iter().any(|table| tag(table) == own);
        let is_within = self.cursor.position > 0;
        let mut known = tables.last_list().filter(|list| is_within && has_own(list));
        let mut fresh = None;
        for step in 0.. {
            known.take_if(|_| self.cursor.tag != own);
            let listed = match known.clone().or_else(|| fresh.clone()) {
                Some(listed) => listed,
                None => Rc::clone(fresh.insert(tables.list().await?)),
            };
            let wanted = listed.iter().filter(|table| self.may_match(table));
            let Some(next) = wanted.map(tag).filter(|tag| *tag >= self.cursor.tag).min() else {
                return Ok(0);
            };
            if next != self.cursor.tag {
                self.cursor = Cursor::of(next.into());
            }
            if self.count == 0 || step == SCAN_STEPS_MAX {
                break;
            }
            let tagged = Vec::from_iter(listed.iter().filter(|table| tag(table) == next));
            if !self.step(&tagged, tables).await? {
                let Some(after) = next.checked_add(1) else {
                    return Ok(0);
                };
                self.cursor = Cursor::of(after.into());
            }
        }
        Ok(self.cursor.number())
    }

    fn may_match(&self, table: &Listed) -> bool {
        let start = glob::literal_start(self.pattern);
        let mut prefixes = table.prefixes.iter().map(String::as_bytes);
        prefixes.any(|prefix| prefix.starts_with(start) || start.starts_with(prefix))
    }

    /// Reads from one shard of the tables that have the cursor's tag. Returns false at their end.
    async fn step(&mut self, tagged: &[&Listed], tables: &Tables) -> Result<bool, Failure> {
        let shards: u64 = tagged.iter().map(|table| u64::from(table.shards)).sum();
        let slot = self.cursor.position / shards;
        let index = self.cursor.position % shards;
        let mut all = tagged
            .iter()
            .flat_map(|table| (0..table.shards).map(move |at| (*table, at)));
        let (table, shard) = all.nth(index as usize).expect("it is below their number");
        let read = match tables.listed(table).await {
            Ok(target) => self.read(table, &target, shard, slot, tables).await,
            Err(error) => Err(error),
        };
        let next = match read {
            Err(error) if is_missing(&error) => None,
            read => read?,
        };
        (self.cursor.position, self.cursor.check) = match next {
            Some((slot, mark)) => (slot * shards + index, check_of(table.id, mark)),
            None => (index + 1, 0),
        };
        if self.cursor.position >> POSITION_BITS != 0 {
            let name = &table.name;
            return Err(format!("table '{name}' has too many rows for SCAN: export it").into());
        }
        Ok(next.is_some() || index + 1 < shards)
    }

    /// Scans part of a shard. Returns the next slot and the shard's mark, or `None` at its end.
    async fn read(
        &mut self,
        table: &Listed,
        target: &Target,
        shard: u32,
        slot: u64,
        tables: &Tables,
    ) -> Result<Option<(u64, u64)>, ClientError> {
        // Skip caches: their rows are fragments of values, not Redis keys.
        if target.is_cache {
            return Ok(None);
        }
        let mut scan = target.table.scan_shard(shard, None);
        scan.seek(slot).await?;
        if scan.position().map(|(_, mark)| check_of(table.id, mark)) != Some(self.cursor.check) {
            scan.restart_shard();
        }
        // Nodes send whole rows with the keys.
        let rows = (self.count * ID_BYTES_MAX / target.row_bytes).min(self.count);
        if let Some(rows) = scan.next(rows.max(1) as u32).await? {
            self.count = self.count.saturating_sub(rows.keys.len());
            self.collect(table, target, rows, tables);
        }
        Ok(scan.position())
    }

    fn collect(&mut self, table: &Listed, target: &Target, rows: ScanRows, tables: &Tables) {
        let text = |key: &u64| {
            if target.has_signed_keys {
                key.cast_signed().to_string()
            } else {
                key.to_string()
            }
        };
        let ids = if rows.ids.is_empty() {
            rows.keys.iter().map(text).collect()
        } else {
            rows.ids
        };
        for id in &ids {
            let keys = table.prefixes.iter().map(|prefix| format!("{prefix}{id}"));
            self.keys.extend(keys.filter(|key| {
                // Skip a key that a longer prefix maps to another row.
                let split = tables.keys.split(key.as_bytes());
                split.is_ok_and(|(_, rest)| rest.len() == id.len())
                    && glob::matches(self.pattern, key.as_bytes())
            }));
        }
    }
}

/// The number of keys, as the nodes count them now.
pub(crate) async fn size(tables: &Tables) -> Result<u64, Failure> {
    let count = async |table: &Listed| {
        let target = tables.listed(table).await?;
        if target.is_cache {
            return Ok(0);
        }
        let report = target.table.describe().await?;
        report.check_counted()?;
        if report.state == TableState::Lost {
            let table = table.name.clone();
            return Err(Refusal::TableLost { table }.into());
        }
        Ok::<_, ClientError>(report.rows * table.prefixes.len() as u64)
    };
    let listed = tables.list().await?;
    let counts = stream::iter(listed.iter().map(count)).buffer_unordered(DESCRIBED_AT_ONCE);
    let counts = counts.map(|rows| rows.or_else(|e| if is_missing(&e) { Ok(0) } else { Err(e) }));
    Ok(counts.try_fold(0, async |sum, rows| Ok(sum + rows)).await?)
}
