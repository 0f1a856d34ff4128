//! Parses the operator's description of a pool: `dram:8GiB,huge=2M,numa=0`,
//! `file:/dev/shm/mneme,size=8GiB`, `numa:2,size=256GiB` or `dax:/dev/dax0.0`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use mneme_proto::ids::PoolId;
use mneme_proto::map::{Coherence, Tier};

use crate::limits::EXTENT_BYTES;

/// A pool as configured. Parsed from and shown as `dram:SIZE[,huge=2M][,numa=N]`,
/// `file:PATH,size=SIZE`, `numa:N,size=SIZE[,huge=2M]` or `dax:PATH` with the options of
/// [`DeviceSpec`]. `SIZE` is bytes or a number with `KiB`, `MiB`, `GiB` or `TiB`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolSpec {
    /// The most that all regions together may take. For a device it is the number of bytes to use,
    /// and 0 means the whole device.
    pub limit_bytes: u64,
    /// The folder of a `file:` pool, in which sealed rows outlive the node's process.
    pub folder: Option<PathBuf>,
    /// Whether the memory is made of explicit 2 MiB pages (hugetlb).
    pub huge: bool,
    /// The NUMA node that the memory is bound to; `None` leaves it to the system.
    pub numa: Option<u32>,
    /// The kind of its memory.
    pub tier: Tier,
    /// The device of a `dax:` pool.
    pub device: Option<DeviceSpec>,
}

/// The options of a `dax:` pool other than `size=`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceSpec {
    /// A DAX device, or a regular file in its place.
    pub path: PathBuf,
    /// `trust=shared`: the pool is one trust domain. Clients that may read one table of it map the
    /// device, and so can read all (I-13).
    pub shared: bool,
    /// `coherence=`: which regions other hosts may map.
    pub coherence: Coherence,
    /// `erase=`: the operator's permission to destroy the device's contents.
    pub erase: Option<Erase>,
}

/// The value of `erase=`: which existing contents may be overwritten. The new pool gets a new id,
/// so a restart with the same option, as from a systemd unit, does not erase it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Erase {
    /// Data that is not a pool.
    Foreign,
    /// The pool with this id.
    Pool(PoolId),
}

/// Why a pool's description was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "pool '{spec}': {why}; expected dram:SIZE[,huge=2M][,numa=N], file:PATH,size=SIZE, \
     numa:N,size=SIZE or dax:DEVICE[,size=SIZE][,trust=shared][,coherence=C], as in dram:8GiB"
)]
pub struct PoolSpecError {
    /// The whole description.
    pub spec: String,
    /// What is wrong with it.
    pub why: String,
}

impl PoolSpec {
    /// A DRAM pool of `limit_bytes` with ordinary pages on any NUMA node.
    #[must_use]
    pub const fn dram(limit_bytes: u64) -> Self {
        Self {
            limit_bytes,
            folder: None,
            huge: false,
            numa: None,
            tier: Tier::Dram,
            device: None,
        }
    }

    /// Whether clients can read the whole pool (`trust=shared`).
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.device.as_ref().is_some_and(|device| device.shared)
    }

    /// Which hosts see the owner's stores to the pool.
    #[must_use]
    pub fn coherence(&self) -> Coherence {
        self.device
            .as_ref()
            .map_or(Coherence::Host, |device| device.coherence)
    }

    /// This pool for one of several nodes. A folder has one owner, so each node gets a subfolder.
    #[must_use]
    pub fn for_node(&self, name: &str) -> Self {
        Self {
            folder: self.folder.as_ref().map(|folder| folder.join(name)),
            ..self.clone()
        }
    }
}

impl FromStr for PoolSpec {
    type Err = PoolSpecError;

    fn from_str(spec: &str) -> Result<Self, PoolSpecError> {
        let refuse = |why: String| PoolSpecError {
            spec: spec.to_owned(),
            why,
        };
        let (kind, rest) = spec
            .split_once(':')
            .ok_or_else(|| refuse("a kind and a colon must come first".into()))?;
        let pool = match kind {
            "dram" => parse_dram(rest),
            "file" => parse_file(rest),
            "numa" => parse_numa(rest),
            "dax" => parse_dax(rest),
            other => Err(format!(
                "kind '{other}' is unknown; known: dram, file, numa, dax"
            )),
        };
        let pool = pool.map_err(&refuse)?;
        if pool.device.is_none() && pool.limit_bytes < EXTENT_BYTES {
            return Err(refuse(format!(
                "a pool needs at least {EXTENT_BYTES} bytes, not {}",
                pool.limit_bytes
            )));
        }
        Ok(pool)
    }
}

fn parse_dram(text: &str) -> Result<PoolSpec, String> {
    let mut parts = text.split(',');
    let mut pool = PoolSpec::dram(parse_size(parts.next().unwrap_or_default())?);
    for part in parts {
        match part.split_once('=') {
            Some(("huge", "2M")) => pool.huge = true,
            Some(("huge", page)) => {
                return Err(format!("huge pages of '{page}': only 2M is supported"));
            }
            Some(("numa", node)) => pool.numa = Some(parse_node(node)?),
            _ => return Err(format!("option '{part}' is unknown")),
        }
    }
    Ok(pool)
}

/// Parses `PATH,size=SIZE`. It splits at the last `,size=`, so the path may contain any character.
fn parse_file(text: &str) -> Result<PoolSpec, String> {
    let (path, size) = text
        .rsplit_once(",size=")
        .ok_or("',size=' must follow the path")?;
    if path.is_empty() {
        return Err("it names no folder".into());
    }
    mneme_proto::repository::check_local(path.as_ref())?;
    Ok(PoolSpec {
        folder: Some(path.into()),
        ..PoolSpec::dram(parse_size(size)?)
    })
}

fn parse_node(node: &str) -> Result<u32, String> {
    node.parse()
        .map_err(|_| format!("NUMA node '{node}' is not a number"))
}

fn parse_numa(text: &str) -> Result<PoolSpec, String> {
    let (node, rest) = text
        .split_once(",size=")
        .ok_or("',size=' must follow the node")?;
    let pool = parse_dram(rest)?;
    if pool.numa.is_some() {
        return Err("it names two NUMA nodes: give a pool for each".into());
    }
    Ok(PoolSpec {
        numa: Some(parse_node(node)?),
        tier: Tier::Cxl,
        ..pool
    })
}

fn parse_dax(text: &str) -> Result<PoolSpec, String> {
    let mut parts = text.split(',');
    let path = parts.next().filter(|path| !path.is_empty());
    let mut device = DeviceSpec {
        path: path.ok_or("it names no device")?.into(),
        shared: false,
        coherence: Coherence::Host,
        erase: None,
    };
    let mut size = None;
    for part in parts {
        match part.split_once('=') {
            Some(("size", text)) => size = Some(parse_size(text)?),
            Some(("trust", "shared")) => device.shared = true,
            Some(("coherence", word)) => {
                device.coherence = word.parse().map_err(|e| format!("{e}"))?
            }
            Some(("erase", "foreign")) => device.erase = Some(Erase::Foreign),
            Some(("erase", id)) => {
                let id = id
                    .parse()
                    .map_err(|_| "erase= takes 'foreign' or a pool id from the node's error")?;
                device.erase = Some(Erase::Pool(PoolId(id)));
            }
            _ => return Err(format!("option '{part}' is unknown")),
        }
    }
    if size == Some(0) {
        return Err("its size is 0: leave size= out to use all of the device".into());
    }
    if device.coherence != Coherence::Host && !device.shared {
        return Err("hosts that map the device can read all its tables: add trust=shared".into());
    }
    Ok(PoolSpec {
        tier: Tier::Cxl,
        device: Some(device),
        ..PoolSpec::dram(size.unwrap_or(0))
    })
}

impl fmt::Display for PoolSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = size_words(self.limit_bytes);
        let huge = if self.huge { ",huge=2M" } else { "" };
        match (&self.device, &self.folder, self.numa) {
            (Some(device), ..) => {
                write!(f, "dax:{}", device.path.display())?;
                if self.limit_bytes > 0 {
                    write!(f, ",size={size}")?;
                }
                if device.shared {
                    f.write_str(",trust=shared")?;
                }
                if device.coherence != Coherence::Host {
                    write!(f, ",coherence={}", device.coherence)?;
                }
                device
                    .erase
                    .map_or(Ok(()), |erase| write!(f, ",erase={erase}"))
            }
            (_, Some(folder), _) => write!(f, "file:{},size={size}", folder.display()),
            (.., Some(node)) if self.tier == Tier::Cxl => {
                write!(f, "numa:{node},size={size}{huge}")
            }
            (.., Some(node)) => write!(f, "dram:{size}{huge},numa={node}"),
            (.., None) => write!(f, "dram:{size}{huge}"),
        }
    }
}

impl fmt::Display for Erase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Foreign => f.write_str("foreign"),
            Self::Pool(pool) => write!(f, "{pool}"),
        }
    }
}

/// The units of sizes with their powers of two, the largest first.
const UNITS: [(u32, &str); 4] = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];

/// Formats a size in the largest exact unit, in a form that [`parse_size`] accepts.
pub(crate) fn size_words(bytes: u64) -> String {
    let exact = UNITS
        .into_iter()
        .find(|(bits, _)| bytes.trailing_zeros() >= *bits);
    let (bits, word) = exact.unwrap_or((0, ""));
    format!("{}{word}", bytes >> bits)
}

/// A number of bytes, as `4096` or `8GiB`.
///
/// # Errors
/// A message if the unit is unknown, or the number is malformed or does not fit 64 bits.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let scale: u64 = match UNITS.into_iter().find(|(_, word)| *word == unit) {
        Some((bits, _)) => 1 << bits,
        None if matches!(unit, "" | "B") => 1,
        None if unit.starts_with(['.', ',', '-']) => {
            return Err(format!(
                "size '{text}': give a whole number with a unit, such as 1536MiB"
            ));
        }
        None => return Err(format!("size '{text}': units are B, KiB, MiB, GiB and TiB")),
    };
    number
        .parse::<u64>()
        .ok()
        .and_then(|n| n.checked_mul(scale))
        .ok_or_else(|| format!("size '{text}' is not a number of bytes below 2^64"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_shows() {
        for (text, bytes, shown) in [
            ("dram:8GiB", 8 << 30, "dram:8GiB"),
            ("dram:512MiB", 512 << 20, "dram:512MiB"),
            ("dram:1048577000", 1_048_577_000, "dram:1048577000"),
            ("dram:4194304", 4 << 20, "dram:4MiB"),
        ] {
            let spec: PoolSpec = text.parse().unwrap();
            assert_eq!(spec, PoolSpec::dram(bytes), "{text}");
            assert_eq!(spec.to_string(), shown);
        }
        let all: PoolSpec = "dram:1TiB,huge=2M,numa=3".parse().unwrap();
        assert_eq!((all.huge, all.numa), (true, Some(3)));
        assert_eq!(all.to_string(), "dram:1TiB,huge=2M,numa=3");
        let file: PoolSpec = "file:/dev/shm/a,b,size=8GiB".parse().unwrap();
        assert_eq!(file.folder, Some("/dev/shm/a,b".into()));
        assert_eq!(file.limit_bytes, 8 << 30);
        assert_eq!(file.to_string(), "file:/dev/shm/a,b,size=8GiB");
        let of_node = file.for_node("node-2").to_string();
        assert_eq!(of_node, "file:/dev/shm/a,b/node-2,size=8GiB");
        assert_eq!(all.for_node("node-2"), all);
        for text in [
            "numa:2,size=256GiB,huge=2M",
            "dax:/dev/dax0.0",
            "dax:pool,erase=foreign",
            "dax:/dev/dax1.0,size=1TiB,trust=shared,coherence=sealed-only,erase=17",
        ] {
            let spec: PoolSpec = text.parse().unwrap();
            assert_eq!((spec.tier, spec.to_string()), (Tier::Cxl, text.into()));
        }
    }

    #[test]
    fn invalid_specs_are_refused_with_the_reason() {
        for (text, part) in [
            ("8GiB", "kind and a colon"),
            ("file:/dev/shm/x", "',size=' must follow"),
            ("file:,size=8GiB", "names no folder"),
            ("file:/dev/shm/x,size=8GB", "units are"),
            ("dram:1.5GiB", "a whole number"),
            ("file:/dev/shm/x,size=8GiB,numa=0", "units are"),
            ("file:/dev/shm/x,size=1MiB", "at least"),
            ("dax:", "names no device"),
            ("dax:/dev/dax0.0,size=0", "size is 0"),
            ("dax:/dev/dax0.0,coherence=multi-host", "add trust=shared"),
            ("dax:/dev/dax0.0,coherence=yes", "known: host, multi-host"),
            (
                "dax:/dev/dax0.0,erase=yes",
                "a pool id from the node's error",
            ),
            ("dax:/dev/dax0.0,trust=all", "'trust=all' is unknown"),
            ("numa:2", "',size=' must follow"),
            ("numa:-1,size=1GiB", "not a number"),
            ("numa:1,size=1GiB,numa=2", "two NUMA nodes"),
            ("ram:1GiB", "'ram' is unknown"),
            ("dram:", "not a number"),
            ("dram:8GB", "units are"),
            ("dram:-1", "a whole number"),
            ("dram:64KiB", "at least"),
            ("dram:18446744073709551616", "below 2^64"),
            ("dram:17000000TiB", "below 2^64"),
            ("dram:8GiB,huge=1G", "only 2M"),
            ("dram:8GiB,numa=x", "not a number"),
            ("dram:8GiB,fast", "'fast' is unknown"),
        ] {
            let error = text.parse::<PoolSpec>().unwrap_err().to_string();
            assert!(error.contains(part), "{text}: {error}");
            assert!(error.contains(&format!("'{text}'")), "{error}");
        }
    }
}
