//! Tenants as teams use them: who may do what, quotas, and the sharing of a node (I-12, I-13).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_client::{
    ClientConfig, ClientError, ClientSettings, Level, Missing, Optimizer, PathChoice, PushMode,
    Quota, Refusal, TcpMode, TenantChange,
};
use mneme_tests::files::{Tensor, write_safetensors};
use mneme_tests::limits::short_or_soak;
use mneme_tests::rows::{Rows, dense, hashed, in_memory};
use mneme_tests::{Dev, Mneme, http, limits, wait_until};
use serde_json::json;

/// What a row of four f32 counts in a hashed table without an optimizer.
const ROW_BYTES: u64 = 16 + 48;

/// What the shards of such a table count on the two nodes of `mneme dev`.
const SHARDS_BYTES: u64 = 32 * (12 << 10);

pub(super) fn connect(config: &std::path::Path) -> Client {
    let mut config = ClientConfig::load(config).unwrap();
    (config.path, config.deadline) = (PathChoice::Quic, limits::SOON);
    Client::connect(config).unwrap()
}

fn assign(rows: &Rows, keys: impl IntoIterator<Item = u64>) -> Result<(), ClientError> {
    let keys = Vec::from_iter(keys);
    let values = vec![1.0; keys.len() * 4];
    rows.push(PushMode::Assign, &keys, &values).map(drop)
}

fn quota_of(error: &ClientError) -> (Quota, u64, u64) {
    match error.over_quota() {
        Some(Refusal::OverQuota {
            quota, used, limit, ..
        }) => (*quota, *used, *limit),
        _ => panic!("not over a quota: {error}"),
    }
}

/// I-13: a table belongs to its tenant, and others learn nothing of it without a grant.
#[test]
fn two_teams_share_one_table_and_nothing_else() {
    let mut dev = Dev::start_with(&["--nodes", "2", "--log", "mneme::audit=info"]);
    let admin = dev.mneme();
    admin.ok("tenant create red");
    admin.ok("tenant create blue");
    admin.refused(1, "tenant create red", &["exists already"]);
    let node = "cert issue n9 --role node --tenant red --authority certs/authority --out n9";
    admin.refused(1, node, &["clients only"]);
    let team = [
        ("ann", Some("red")),
        ("bob", Some("blue")),
        ("eve", None),
        ("tim", Some("rde")),
    ];
    let [ann, bob, eve, tim] = team.map(|(name, tenant)| dev.mneme_as(name, tenant));
    let create = |name: &str| format!("table create {name} --kind hashed --dtype f32 --dim 1");
    let seen = || {
        let (status, tenants) = (bob.json("status"), bob.json("tenant list"));
        let nodes = status["nodes"].as_array().unwrap().iter();
        let nodes = Vec::from_iter(nodes.map(|n| json!([n["shards"], n["pools"], n["disk"]])));
        let errors = [
            "pull red/items --keys 7".into(),
            "table describe red/items".into(),
            "table drop red/items".into(),
            "tenant describe red".into(),
            create("red/items"),
        ];
        let errors = errors.map(|line| bob.refused(1, &line, &[]).stderr);
        json!([status["tables"], status["tenants"], tenants, nodes, errors])
    };
    let before = seen();
    assert_eq!(ann.json(&create("items"))["tenant"], "red");
    ann.ok("push items --mode assign --keys 7 --values [[5]]");
    assert_eq!(seen(), before);
    eve.refused(
        1,
        &create("red/more"),
        &["may not create tables in tenant 'red'"],
    );
    ann.refused(1, &create("default/more"), &["is of tenant 'red'"]);
    tim.refused(1, &create("more"), &["mneme tenant create rde"]);
    ann.refused(1, "tenant set red --weight 9", &["permission denied"]);
    eve.ok(&create("items"));

    let pull = "pull red/items --keys 7";
    ann.refused(1, "grant items tenant:bleu read", &["tenant 'bleu'"]);
    ann.ok("grant items tenant:blue read");
    assert_eq!(bob.json(pull)["rows"][0]["values"], json!([5.0]));
    assert!(bob.ok("table list").stdout.contains("red/items"));
    assert!(bob.ok("where red/items 7").stdout.contains("red/items"));
    let push = "push red/items --mode assign --keys 7 --values [[6]]";
    bob.refused(1, push, &["may read table 'red/items', not write it"]);

    // An admin of the tenant needs no grant, until it is taken off the list.
    admin.ok("tenant set red --admin eve --max-tables 2");
    eve.ok(push);
    eve.ok(&create("red/more"));
    ann.refused(
        1,
        &create("third"),
        &["2 used, 1 more asked, max-tables is 2"],
    );
    admin.ok("tenant set red --remove-admin eve");
    eve.refused(1, push, &["permission denied"]);

    admin.refused(1, "tenant drop red", &["drop its tables first"]);
    admin.ok("tenant drop blue");
    admin.ok("tenant create blue");
    bob.refused(1, pull, &["no table 'red/items'"]);
    admin.ok("grant red/items ann read");
    let log = dev.process().stderr();
    for line in [
        "granted read on table red/items to ann, and none to red/ann",
        "client 'red/ann' created table red/items",
        "client 'red/ann' granted read on table red/items to tenant:blue",
        "dropped tenant blue",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }
    dev.stop_all();
    dev.start_all();
    let red = dev.ok("tenant describe red");
    assert_eq!(
        [&red["limits"]["max_tables"], &red["used"]["tables"]],
        [2, 2]
    );
}

/// I-12: eight clients fill a quota on two nodes, and then nothing adds rows.
#[test]
fn nothing_grows_at_the_byte_quota() {
    let dev = Dev::start();
    let (admin, limit) = (dev.client(), 20_000 * ROW_BYTES + 2 * SHARDS_BYTES);
    let settings = TenantChange::default().limit(Quota::Bytes, limit);
    admin.create_tenant("red", settings).unwrap();
    let config = dev.principal_in("ann", Some("red"));
    let (client, ann) = (connect(&config), Mneme::on(&config).in_folder(dev.folder()));
    let rows = Rows::create(&client, in_memory(hashed("t", 4, Optimizer::None)));
    let other = Rows::create(&client, in_memory(hashed("other", 4, Optimizer::None)));
    assign(&rows, 0..100).unwrap();
    std::thread::scope(|scope| {
        for writer in 1..=8 {
            let config = &config;
            scope.spawn(move || {
                let (own, first) = (Rows::open(&connect(config), "t"), writer << 32);
                let batch = |at: u64| assign(&own, first + at * 50..first + at * 50 + 50);
                let error = (0..1000).find_map(|at| batch(at).err()).expect("a refusal");
                assert_eq!(quota_of(&error).2, limit);
            });
        }
    });
    let count = rows.count();
    assert!((19_900..=20_970).contains(&count), "{count}");
    let used = count * ROW_BYTES + 2 * SHARDS_BYTES;
    // The count may be the limit itself, and only a changed limit voids the nodes' allowances.
    let none = TenantChange::default().limit(Quota::Bytes, 1);
    admin.set_tenant("red", none).unwrap();
    let full = TenantChange::default().limit(Quota::Bytes, used);
    admin.set_tenant("red", full).unwrap();
    let at_quota = (Quota::Bytes, used, used);
    assert_eq!(quota_of(&assign(&other, [1]).unwrap_err()), at_quota);
    assert_eq!(
        quota_of(&rows.pull_with(&[777], Missing::Init).unwrap_err()),
        at_quota
    );
    assert_eq!(quota_of(&rows.table.seal(None).unwrap_err()), at_quota);
    assign(&rows, 0..100).unwrap();

    let keys = Tensor {
        name: "keys".into(),
        dtype: "U64".into(),
        shape: vec![2],
        bytes: [7_u64, 778].map(u64::to_le_bytes).concat(),
    };
    let tensors = [keys, Tensor::f32("values", &[2, 4], [9.0; 8])];
    write_safetensors(&dev.path("rows.safetensors"), &tensors);
    ann.ok("snapshot create t --to ./saved");
    for line in [
        "table create new --kind hashed --dtype f32 --dim 4",
        "table set t --replicas 2",
        "import t rows.safetensors",
        "import other rows.safetensors --seal",
        "import new rows.safetensors --create --seal",
        "snapshot restore ./saved --as new",
    ] {
        let figures = format!("{used} used");
        ann.refused(1, line, &["tenant 'red' is at its quota", &figures]);
    }
    assert_eq!((rows.count(), rows.lane(7)), (count, 1.0));
    assert_eq!(client.tenant("red").unwrap().usage.tables, 2);

    client.drop_table("t").unwrap();
    assign(&other, 0..1000).unwrap();
    ann.ok("import red/new rows.safetensors --create --seal");
    ann.ok("table create two --kind dense --rows 100 --dtype f32 --dim 4 --replicas 2");
    let shards = |name| u64::from(client.table(name).unwrap().spec().shards);
    let hashed = 1002 * ROW_BYTES + SHARDS_BYTES + shards("new") * (12 << 10);
    let dense = 2 * (100 * (16 + 24) + shards("two") * (8 << 10));
    wait_until(limits::SOON, "all rows are counted", || {
        client.tenant("red").unwrap().usage.bytes == hashed + dense
    });
}

/// I-12: the caller's rate limit applies, whoever owns the table, and covers both nodes together.
#[test]
fn a_rate_holds_over_two_nodes() {
    let mut dev = Dev::start_with(&["--nodes", "2", "--no-local"]);
    let admin = dev.client();
    let settings = TenantChange::default().limit(Quota::RowsPerS, 4000);
    admin.create_tenant("blue", settings).unwrap();
    let table = Rows::create(&admin, in_memory(hashed("t", 4, Optimizer::None)));
    admin.grant("t", "tenant:blue", Some(Level::Write)).unwrap();
    let config = dev.principal_in("bob", Some("blue"));
    let rows = Rows::open(&connect(&config), "default/t");
    let keys = Vec::from_iter(0..200);
    let rate = |seconds| {
        let (start, mut asked) = (Instant::now(), 0.0);
        while start.elapsed() < Duration::from_secs(seconds) {
            assert_eq!(rows.pull(&keys).len(), 800);
            assign(&rows, 0..200).unwrap();
            asked += 400.0;
        }
        asked / start.elapsed().as_secs_f64()
    };
    rate(1);
    let measured = rate(4);
    // Only an idle host is sure to reach the limit.
    let least = short_or_soak(500.0, 3000.0);
    assert!((least..4400.0).contains(&measured), "{measured}");
    assert_eq!(table.count(), 200);
    let metrics = dev.process().metrics();
    let limit = "mneme_tenant_quota_limit{tenant=\"blue\",quota=\"rows-per-s\"}";
    assert_eq!(http::series(&metrics, limit), Some(4000.0));

    assert_eq!(rows.pull(&Vec::from_iter(0..60_000))[0], 1.0);
    // The command must reach a node within its deadline, and the debt lasts over seven seconds.
    let pull = "pull default/t --keys 1 --deadline 3s";
    Mneme::on(config).refused(
        1,
        pull,
        &["tenant 'blue'", "rows-per-s is 4000", "try again in"],
    );
    wait_until(limits::SOON, "a count of throttled calls", || {
        admin.tenant("blue").unwrap().usage.throttled > 0
    });
    let lifted = TenantChange::default().no_limit(Quota::RowsPerS);
    admin.set_tenant("blue", lifted).unwrap();
    assert_eq!(rows.pull(&keys), [1.0; 800]);
}

/// I-5, I-13: rows stay correct when a node interleaves the frames of several tenants.
#[test]
fn rows_are_right_while_tenants_take_turns() {
    take_turns(PathChoice::Quic, TcpMode::Tls);
    take_turns(PathChoice::Tcp, TcpMode::Tls);
    take_turns(PathChoice::Tcp, TcpMode::Clear);
    take_turns(PathChoice::Local, TcpMode::Tls);
}

fn take_turns(path: PathChoice, tcp: TcpMode) {
    let dev = Dev::start_with(&["--threads", "1", "--tcp", "clear"]);
    let admin = dev.client();
    admin.create_tenant("red", TenantChange::default()).unwrap();
    let mut settings = ClientSettings::load(&dev.principal_in("ann", Some("red"))).unwrap();
    settings.config.path = path;
    settings.config.deadline = limits::SOON;
    settings.tcp = tcp;
    let red = Client::connect_with_settings(settings).unwrap();
    let small = Rows::create(
        &dev.client_by(PathChoice::Quic),
        dense("t", 48, 4, Optimizer::None),
    );
    let large = Rows::create(&red, hashed("t", 66, Optimizer::None));
    let pulls = AtomicU64::new(0);
    let keys = Vec::from_iter(0..16_384);
    std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            wait_until(limits::SOON, "a pull", || pulls.load(Ordering::Relaxed) > 0);
            for round in 0..short_or_soak(2, 3) {
                let values = Vec::from_iter((0..keys.len() * 66).map(|at| (at + round) as f32));
                large.assign(&keys, &values);
                assert!(large.pull(&keys) == values);
            }
        });
        while !flood.is_finished() {
            assert_eq!(small.pull(&keys[..48]), [0.0; 48 * 4]);
            pulls.fetch_add(1, Ordering::Relaxed);
        }
    });
    wait_until(limits::SOON, "the waits are reported", || {
        admin.tenant("red").unwrap().usage.queued_us > 0
    });
}

/// I-12, I-13: a cache counts towards its tenant's bytes, and a put towards its sender's rates.
#[test]
fn a_cache_counts_towards_its_tenants_quotas() {
    let mut dev = Dev::start();
    let admin = dev.mneme();
    admin.ok("tenant create red --max-bytes 12MiB");
    admin.ok("tenant create blue");
    let [ann, bob] =
        [("ann", "red"), ("bob", "blue")].map(|(name, tenant)| dev.mneme_as(name, Some(tenant)));
    admin.ok("cache create red/kv --bytes 8MiB");
    ann.refused(1, "cache create more --bytes 8MiB", &["max-bytes"]);
    std::fs::write(dev.path("value"), vec![7; 200_000]).unwrap();
    let put = "cache put red/kv first value";
    bob.refused(1, put, &["no table 'red/kv'"]);
    admin.ok("grant red/kv tenant:blue write");
    admin.ok("tenant set blue --bytes-per-s 1MiB");
    bob.ok(put);
    let listed = bob.ok("cache list").stdout;
    assert!(listed.contains("red/kv") && !listed.contains("disk"));
    let (metrics, served) = (
        dev.process().metrics(),
        "mneme_tenant_bytes_total{tenant=\"blue\"}",
    );
    let mut of_nodes = metrics
        .lines()
        .filter_map(|line| http::series(line, served));
    assert!(of_nodes.any(|bytes| bytes >= 200_000.0), "{metrics}");
    // A small value comes with the answer to its lookup.
    std::fs::write(dev.path("value"), [7; 1234]).unwrap();
    bob.ok("cache put red/kv small value");
    admin.ok("grant red/kv red/ann read");
    ann.ok("cache get kv small value");
    let (metrics, served) = (dev.process().metrics(), served.replace("blue", "red"));
    let of_nodes = metrics.lines().filter_map(|l| http::series(l, &served));
    assert_eq!(of_nodes.sum::<f64>(), 1234.0, "{metrics}");
    admin.ok("cache drop red/kv");
    ann.ok("cache create more --bytes 8MiB");
}
