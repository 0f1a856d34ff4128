//! Where a row is and what each path to it costs, as `mneme where` prints it.

use mneme_client::{ClientError, PathChoice, PullOptions, WhereReport, blocking, string_key};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use mneme_reports::tier_word;
use serde::Serialize;

use crate::limits::PATH_PROBES;
use crate::text::{columns, fields};

/// A [`WhereReport`] as it is printed.
#[derive(Debug, Serialize)]
pub struct Whereabouts {
    table: String,
    /// The table's name as the text report shows it.
    #[serde(skip)]
    listed_name: String,
    key: String,
    shard: u32,
    node: String,
    region: Option<u64>,
    generation: Option<u64>,
    offset: Option<u64>,
    tier: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk: Option<DiskLine>,
    paths: Vec<PathLine>,
}

/// The node's read of one block, which comes on top of a path's cost.
#[derive(Debug, Serialize)]
struct DiskLine {
    read_us: f64,
    cached_read_us: f64,
}

#[derive(Debug, Serialize)]
struct PathLine {
    name: &'static str,
    predicted_us: f64,
    observed_us: Option<f64>,
    chosen: bool,
    why: &'static str,
}

impl Whereabouts {
    /// Locates a key. It first pulls the key a few times, so that every path has a measured cost.
    ///
    /// # Errors
    /// As [`blocking::Table::where_key`].
    pub fn of(
        table: &blocking::Table,
        key: u64,
        configured: PathChoice,
    ) -> Result<Self, ClientError> {
        // RDMA and TCP may be unencrypted, so they are not tried where the configuration names
        // another path.
        let is_allowed = matches!(configured, PathChoice::Auto | PathChoice::Rdma);
        let rdma = is_allowed.then_some(PathChoice::Rdma);
        let is_allowed = matches!(configured, PathChoice::Auto | PathChoice::Tcp);
        let tcp = is_allowed.then_some(PathChoice::Tcp);
        let always = [PathChoice::Quic, PathChoice::Local];
        for path in always.into_iter().chain(tcp).chain(rdma) {
            let options = PullOptions {
                path: Some(path),
                ..PullOptions::default()
            };
            let mut row = vec![0; table.pulled_row_bytes(&options)];
            for _ in 0..PATH_PROBES {
                // A failed pull leaves the path unmeasured, but the row can still be located.
                if table.pull(&[key], &mut row, &options).is_err() {
                    break;
                }
            }
        }
        let spec = table.spec();
        Ok(Self {
            listed_name: listed_name(&spec.tenant, &spec.name, TENANT_DEFAULT),
            ..table.where_key(key)?.into()
        })
    }

    /// Like `of`, for a string id.
    ///
    /// # Errors
    /// As [`blocking::Table::where_key`].
    pub fn of_string(
        table: &blocking::Table,
        id: &str,
        configured: PathChoice,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            key: id.to_owned(),
            ..Self::of(table, string_key(id), configured)?
        })
    }

    /// The path that a pull takes.
    #[must_use]
    pub fn chosen(&self) -> &'static str {
        let chosen = self.paths.iter().find(|path| path.chosen);
        chosen.map_or("none", |path| path.name)
    }

    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".into());
        let number = |value: Option<u64>| or_dash(value.map(|v| v.to_string()));
        let disk = self.disk.as_ref().map(|disk| {
            let DiskLine {
                read_us,
                cached_read_us,
            } = disk;
            let times = format!("{read_us:.1} us, {cached_read_us:.1} us from the page cache");
            ("block read", times)
        });
        let mut head = vec![
            ("table", self.listed_name.clone()),
            ("key", self.key.clone()),
            ("shard", self.shard.to_string()),
            ("node", self.node.clone()),
            ("region", number(self.region)),
            ("generation", number(self.generation)),
            ("offset", number(self.offset)),
            ("tier", or_dash(self.tier.clone())),
        ];
        head.extend(disk);
        let head = fields(head);
        let us = |value: f64| format!("{value:.1}");
        let paths = self.paths.iter().map(|path| {
            let chosen = if path.chosen { "yes" } else { "no" };
            [
                path.name.into(),
                us(path.predicted_us),
                or_dash(path.observed_us.map(us)),
                chosen.into(),
                // The JSON keeps "dearer" for compatibility with the first release.
                path.why.replace("dearer", "slower"),
            ]
        });
        let header = ["path", "predicted us", "observed us", "chosen", "why"];
        format!("{head}\n\n{}", columns(&header, paths))
    }
}

impl From<WhereReport> for Whereabouts {
    fn from(report: WhereReport) -> Self {
        let path = |path: mneme_client::PathReport| PathLine {
            name: path.transport.word(),
            predicted_us: path.predicted_us,
            observed_us: path.observed_us,
            chosen: path.chosen,
            why: path.why,
        };
        let times = report.disk_read_us.zip(report.cached_read_us);
        Self {
            listed_name: report.table.clone(),
            table: report.table,
            key: report.key.to_string(),
            shard: report.shard,
            node: report.node,
            region: report.region,
            generation: report.generation,
            offset: report.offset,
            tier: tier_word(report.tier, report.is_on_disk),
            disk: times.map(|(read_us, cached_read_us)| DiskLine {
                read_us,
                cached_read_us,
            }),
            paths: report.paths.into_iter().map(path).collect(),
        }
    }
}
