//! The totals of a node's traffic as Prometheus text.

use std::fmt::{self, Write};

use mneme_proto::ids::TableId;
use mneme_proto::limits::LATENCY_BUCKETS;
use mneme_proto::traffic::{Flows, Tally, latency_bound_ns};

use super::ledger::Ledger;

/// Renders the traffic totals without the closing `# EOF` line. Labels are not escaped, because
/// names of tenants and tables contain no character that needs it.
pub(super) fn text(ledger: &Ledger, tables: &[(TableId, (String, String))]) -> String {
    let mut text = String::new();
    write(&mut text, ledger, tables).expect("writing to a string cannot fail");
    text
}

fn labelled(flows: &Flows) -> impl Iterator<Item = (String, &Tally)> {
    flows.0.iter().map(|(operation, path, tally)| {
        let operation = operation.word();
        let path = path.word();
        (format!(r#"operation="{operation}",path="{path}""#), tally)
    })
}

fn describe(out: &mut String, name: &str, kind: &str, help: &str) -> fmt::Result {
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")
}

fn write(out: &mut String, ledger: &Ledger, tables: &[(TableId, (String, String))]) -> fmt::Result {
    let name = "mneme_traffic_rows";
    describe(out, name, "counter", "Keys pulled and pushed, by path.")?;
    for (labels, tally) in labelled(&ledger.of_node) {
        writeln!(out, "{name}_total{{{labels}}} {}", tally.rows)?;
    }
    let name = "mneme_table_traffic_rows";
    describe(out, name, "counter", "Keys pulled and pushed, by table.")?;
    for (id, (tenant, table)) in tables {
        for (labels, tally) in ledger.of_tables.get(id).into_iter().flat_map(labelled) {
            let labels = format!(r#"tenant="{tenant}",table="{table}",{labels}"#);
            writeln!(out, "{name}_total{{{labels}}} {}", tally.rows)?;
        }
    }
    let name = "mneme_table_idle_seconds";
    let help = "Time since a table's last pull or push at this node.";
    describe(out, name, "gauge", help)?;
    for (id, (tenant, table)) in tables {
        let last = ledger.last_use(*id);
        for (operation, idle_ms) in [("pull", last.pull_idle_ms), ("push", last.push_idle_ms)] {
            let labels = format!(r#"tenant="{tenant}",table="{table}",operation="{operation}""#);
            writeln!(out, "{name}{{{labels}}} {}", idle_ms / 1000)?;
        }
    }
    let name = "mneme_traffic_latency_seconds";
    let help = "Latency of pulls and pushes, by path.";
    describe(out, name, "histogram", help)?;
    for (labels, tally) in labelled(&ledger.of_node) {
        let mut below = 0.0;
        for bucket in 0..LATENCY_BUCKETS - 1 {
            below += tally.latencies.get(bucket).unwrap_or(&0.0);
            // Only powers of two are bounds here, which halves the number of series.
            if bucket % 2 == 0 {
                let bound = latency_bound_ns(bucket) as f64 / 1e9;
                writeln!(out, r#"{name}_bucket{{{labels},le="{bound}"}} {below}"#)?;
            }
        }
        let all = tally.requests();
        writeln!(out, r#"{name}_bucket{{{labels},le="+Inf"}} {all}"#)?;
        writeln!(out, "{name}_count{{{labels}}} {all}")?;
        writeln!(out, "{name}_sum{{{labels}}} {}", tally.seconds)?;
    }
    Ok(())
}
