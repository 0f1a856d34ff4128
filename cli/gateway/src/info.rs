//! What a gateway counts, and the reply to `INFO`. Fields have the names that Redis gives them,
//! so that monitoring tools work. Fields that begin with `mneme` are our own.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::request::Request;
use crate::shared::Shared;

/// The Redis version that the gateway reports. Clients choose their commands by it.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

#[derive(Debug, Clone, Copy)]
pub(crate) enum Count {
    Accepted,
    Closed,
    Rejected,
    Evicted,
    Commands,
    InputBytes,
    OutputBytes,
    Hits,
    Misses,
    Errors,
    TryAgain,
    Pulls,
    Pushes,
}

/// The counters of one thread, in cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Counters([AtomicU64; Count::Pushes as usize + 1]);

impl Counters {
    /// Adds `more` to a counter. Each counter has one writer, so a load and a store suffice.
    #[inline]
    pub(crate) fn add(&self, what: Count, more: u64) {
        self.0[what as usize].store(self.get(what) + more, Ordering::Relaxed);
    }

    #[inline]
    fn get(&self, what: Count) -> u64 {
        self.0[what as usize].load(Ordering::Relaxed)
    }

    /// The connections that the thread has, or that wait in its queue.
    pub(crate) fn connections(&self) -> u64 {
        let closed = self.get(Count::Closed);
        self.get(Count::Accepted).saturating_sub(closed)
    }
}

/// Whether an `INFO` asks for a section.
pub(crate) fn asks_for(request: Request<'_>, section: &str) -> bool {
    let names = [section, "all", "default", "everything"].map(str::as_bytes);
    let is_named = |word: &[u8]| names.iter().any(|own| word.eq_ignore_ascii_case(own));
    request.len() == 1 || request.arguments().any(is_named)
}

/// The text of the reply. `keys` is `None` if their number is not known.
pub(crate) fn text(request: Request<'_>, shared: &Shared, keys: Option<u64>) -> String {
    let sum = |what| shared.counters.iter().map(|own| own.get(what)).sum::<u64>();
    let server = format!(
        "redis_version:{REDIS_VERSION} server_name:mneme mneme_version:{} redis_mode:standalone \
         process_id:{} tcp_port:{} uptime_in_seconds:{}",
        env!("CARGO_PKG_VERSION"),
        std::process::id(),
        shared.address.port(),
        shared.started.elapsed().as_secs()
    );
    let open = shared.connections();
    let budget = &shared.budget;
    let most = shared.connections_max;
    let blocked = budget.waiting();
    let clients = format!("connected_clients:{open} maxclients:{most} blocked_clients:{blocked}");
    let own = own_memory_bytes().unwrap_or(0);
    let used = budget.used();
    let limit = budget.limit;
    let memory = format!("used_memory:{own} mem_clients_normal:{used} mneme_buffer_limit:{limit}");
    let stats = [
        ("total_connections_received", Count::Accepted),
        ("total_commands_processed", Count::Commands),
        ("total_net_input_bytes", Count::InputBytes),
        ("total_net_output_bytes", Count::OutputBytes),
        ("rejected_connections", Count::Rejected),
        ("evicted_clients", Count::Evicted),
        ("keyspace_hits", Count::Hits),
        ("keyspace_misses", Count::Misses),
        ("total_error_replies", Count::Errors),
        ("mneme_pulls", Count::Pulls),
        ("mneme_pushes", Count::Pushes),
    ];
    let stats = stats.map(|(name, what)| format!("{name}:{}", sum(what)));
    let errors = format!("errorstat_TRYAGAIN:count={}", sum(Count::TryAgain));
    let keys = keys.filter(|keys| *keys > 0);
    let keyspace = keys.map(|keys| format!("db0:keys={keys},expires=0,avg_ttl=0"));
    let sections = [
        ("Server", server),
        ("Clients", clients),
        ("Memory", memory),
        ("Persistence", "loading:0".into()),
        ("Stats", stats.join(" ")),
        ("Replication", "role:master".into()),
        ("Errorstats", errors),
        ("Cluster", "cluster_enabled:0".into()),
        ("Keyspace", keyspace.unwrap_or_default()),
    ];
    let asked = sections.iter().filter(|(name, _)| asks_for(request, name));
    let section = |(name, fields): &(&str, String)| {
        let lines = fields.split_whitespace().flat_map(|field| [field, "\r\n"]);
        format!("# {name}\r\n{}", String::from_iter(lines))
    };
    Vec::from_iter(asked.map(section)).join("\r\n")
}

/// The resident memory of this process, without the rows of nodes that it has mapped.
fn own_memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("RssAnon:")?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}
