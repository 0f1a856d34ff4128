//! The operator's choice of RDMA device: `DEVICE[+DEVICE...][,OPTION=N...]`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use mneme_proto::rdma::Qos;

use crate::limits::RDMA_DEPTH;

/// Which device to use, and how. Fields that are `None` are chosen automatically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceChoice {
    /// The device's name as `ibv_devices` prints it, or several joined by `+`. `None` is written as
    /// `auto`.
    pub name: Option<String>,
    /// The port, from 1.
    pub port: Option<u16>,
    /// The index in the port's GID table.
    pub gid: Option<u16>,
    /// The traffic class of RoCE packets: four times their DSCP.
    pub traffic_class: Option<u16>,
    /// The service level.
    pub service_level: Option<u16>,
    /// READs in the send queue of one pair.
    pub depth: Option<u16>,
    /// The key of the InfiniBand partition, with or without its membership bit.
    pub partition_key: Option<u16>,
    /// A stand-in to load in the place of libibverbs, for tests with several hosts in one process.
    pub library: Option<PathBuf>,
}

impl DeviceChoice {
    pub(super) fn qos(&self) -> Qos {
        Qos {
            traffic_class: self.traffic_class.map(|class| class as u8),
            service_level: self.service_level.map(|level| level as u8),
        }
    }

    /// The names that none of these devices or ports has, joined by `+`.
    pub fn unknown_names<'a>(&self, known: impl Iterator<Item = &'a str>) -> Option<String> {
        let known = Vec::from_iter(known.filter_map(|name| name.split(',').next()));
        let names = self.name.as_deref()?.split('+');
        let unknown = Vec::from_iter(names.filter(|name| !known.contains(name)));
        (!unknown.is_empty()).then(|| unknown.join("+"))
    }

    /// Whether the device of this name may be used.
    pub(super) fn names(&self, device: &str) -> bool {
        let names = self.name.as_deref();
        names.is_none_or(|names| names.split('+').any(|name| name == device))
    }
}

impl FromStr for DeviceChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "'{text}' is not an RDMA device: write auto, or names joined by +, then any of \
                 ,port=N,gid=N,tclass=N,sl=N,pkey=N,depth=N"
            )
        };
        let mut parts = text.split(',');
        let is_name = |name: &&str| {
            !name.split('+').any(str::is_empty) && !name.contains(['=', ':', '/', ' '])
        };
        let name = parts.next().filter(is_name).ok_or_else(wrong)?;
        let mut choice = Self {
            name: (name != "auto").then(|| name.into()),
            ..Self::default()
        };
        for part in parts {
            let (key, value) = part.split_once('=').ok_or_else(wrong)?;
            let (field, least, most) = match key {
                "port" => (&mut choice.port, 1, 255),
                "gid" => (&mut choice.gid, 0, 255),
                "tclass" => (&mut choice.traffic_class, 0, 255),
                "sl" => (&mut choice.service_level, 0, 15),
                "pkey" => (&mut choice.partition_key, 1, u16::MAX),
                "depth" => (&mut choice.depth, 2, RDMA_DEPTH as u16),
                _ => return Err(wrong()),
            };
            let number = match value.strip_prefix("0x") {
                Some(digits) => u16::from_str_radix(digits, 16),
                None => value.parse(),
            };
            let number = number.ok().filter(|n| (least..=most).contains(n));
            let number = number.ok_or_else(|| format!("'{part}': give {least} to {most}"))?;
            if field.replace(number).is_some() {
                return Err(format!("'{text}' gives {key} twice"));
            }
        }
        Ok(choice)
    }
}

impl fmt::Display for DeviceChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name.as_deref().unwrap_or("auto"))?;
        for (key, value) in [
            ("port", self.port),
            ("gid", self.gid),
            ("tclass", self.traffic_class),
            ("sl", self.service_level),
            ("depth", self.depth),
        ] {
            if let Some(value) = value {
                write!(f, ",{key}={value}")?;
            }
        }
        self.partition_key
            .map_or(Ok(()), |key| write!(f, ",pkey={key:#x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_reads_back_or_is_refused() {
        for text in [
            "auto",
            "auto,depth=16",
            "mlx5_0+mlx5_4,pkey=0x8012",
            "mlx5_0,port=2,gid=3,tclass=106,sl=3",
        ] {
            assert_eq!(text.parse::<DeviceChoice>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "gid=3",
            "mlx5_0:1",
            "a,",
            "a+",
            "a,pkey=0",
            "a,port=0",
            "a,sl=16",
            "a,x=1",
            "a,sl=1,sl=1",
        ] {
            assert!(text.parse::<DeviceChoice>().is_err(), "{text}");
        }
    }
}
