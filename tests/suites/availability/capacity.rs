//! `docs/capacity.md` gives the constants of the code.

use mneme_meta::limits as meta;
use mneme_proto::limits as proto;
use mneme_server::limits as node;

#[test]
fn the_page_on_capacity_has_the_limits_of_the_code() {
    let page = include_str!("../../../docs/capacity.md").replace(',', "");
    let sessions = node::SESSIONS_BYTES_MAX / node::SESSION_BYTES;
    let facts = [
        format!("| nodes | {} |", meta::NODES_MAX),
        format!("| tables | {} |", meta::TABLES_MAX),
        format!("| shards of a table | {} |", proto::SHARDS_MAX),
        format!("| shards of all tables | {} |", meta::SHARDS_TOTAL_MAX),
        format!("catalogue member | {} |", meta::CLIENT_LINKS_MAX),
        format!("| links of a node | {} ", node::LINKS_MAX),
        format!("local socket | {} |", node::LOCAL_CONNECTIONS_MAX),
        format!("| push sessions of a shard | {sessions} |"),
        format!("A push session takes {} B", node::SESSION_BYTES),
        format!("at most {} GiB of it", meta::PLACED_NODE_BYTES >> 30),
        format!("1/{} of its free memory", meta::PLACED_HEADROOM),
        format!("one for each {} MiB", meta::PLACED_SHARD_BYTES >> 20),
        format!("| up to {} |", meta::UNSIZED_NODES_MAX),
        format!("a node; at most {} |", meta::UNSIZED_SHARDS_MAX),
        format!("1/{} of the average", meta::NEARLY_FULL_PART),
        format!("less than {} MiB", node::DISK_FREE_MIN_BYTES >> 20),
        format!("state + {} B", proto::HASHED_ROW_OVERHEAD_BYTES),
        format!("state + {} B", proto::DENSE_ROW_OVERHEAD_BYTES),
        format!("fewer than {} files", node::FILES_SPARE),
    ];
    for fact in facts {
        assert!(page.contains(&fact), "docs/capacity.md lacks '{fact}'");
    }
}
