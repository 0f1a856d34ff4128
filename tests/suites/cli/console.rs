//! The console's HTTP side, `mneme top`, and the options that deployments rely on. `tests/deploy`
//! has the tests that need a browser, Helm or Prometheus.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use mneme_client::{CacheOptions, PathChoice};
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::ports::free_port;
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::wait::wait_for;
use mneme_tests::{Dev, Mneme, Process, Trio, http, wait_until};
use serde_json::{Value, json};

/// The port and the token of a console.
struct Page(u16, String);

impl Page {
    fn at(url: &str) -> Self {
        let (origin, token) = url.trim().split_once("/?token=").expect(url);
        let port = origin.strip_prefix("http://127.0.0.1:").expect(url);
        Self(port.parse().unwrap(), token.into())
    }

    fn of(config: &Path) -> (Process, Self) {
        let config = config.to_str().unwrap();
        let line = ["console", "--listen", "127.0.0.1:0", "--config", config];
        let mut process = Process::start("mneme console", line);
        let page = Self::at(&process.line("ready url="));
        (process, page)
    }

    /// `path` ends with `?` or `&`.
    fn get(&self, path: &str) -> http::Response {
        http::get(self.0, &format!("{path}token={}", self.1)).unwrap()
    }

    fn json(&self, path: &str) -> Value {
        let answer = self.get(path);
        assert!(answer.head.contains("application/json"), "{answer:?}");
        serde_json::from_str(&answer.body).unwrap()
    }

    /// The status of a request that begins with these lines.
    fn status(&self, line: &str, header: &str) -> String {
        let (mut stream, mut text) = (TcpStream::connect(("127.0.0.1", self.0)).unwrap(), vec![]);
        let request = format!("{line} HTTP/1.1\r\n{header}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_end(&mut text).unwrap();
        String::from_utf8_lossy(&text[9..12]).into()
    }
}

#[test]
fn the_console_of_dev_requires_its_token_and_keeps_ids_as_text() {
    let mut dev = Dev::start_with(&[]);
    let said = dev.process().stderr();
    let url = said.lines().find_map(|line| line.strip_prefix("console "));
    let page = Page::at(url.expect(&said));
    assert_eq!(
        std::fs::read_to_string(dev.path("console.token")).unwrap(),
        page.1
    );
    let front = page.get("/?");
    assert!(front.head.contains("script-src 'self';"), "{front:?}");
    let mut head = front.head.lines();
    let cookie = head.find_map(|line| line.strip_prefix("set-cookie: "));
    let cookie = format!("Cookie: {}", cookie.unwrap().split(';').next().unwrap());
    let bearer = format!("Authorization: Bearer {}", page.1);
    for (line, header, status) in [
        ("GET /", "Host: localhost", "403"),
        ("GET /main.js", "Host: localhost", "403"),
        ("GET /api/overview?token=", "Host: localhost", "403"),
        ("GET /api/overview", &bearer[..bearer.len() - 1], "403"),
        ("GET /api/overview", &cookie, "403"),
        ("GET /main.js", &cookie, "200"),
        ("GET /api/history", &bearer, "200"),
        ("GET /api/history?by=colour", &bearer, "400"),
        ("GET /../Cargo.toml", &bearer, "404"),
        ("DELETE /api/tables/1/row", &bearer, "405"),
    ] {
        assert_eq!(page.status(line, header), status, "{line} with {header}");
    }

    let (mneme, id) = (dev.mneme(), "<script>\"&");
    let line = "table create t --kind hashed --dtype f32 --dim 1 --key-type string";
    let table = mneme.json(line)["id"].clone();
    mneme.ok(&["push", "t", "--mode=assign", "--keys", id, "--values=[[2]]"]);
    let keys = page.json(&format!("/api/tables/{table}/keys?"));
    assert_eq!(keys["keys"], json!([id]));
    let row = page.json(&format!("/api/tables/{table}/row?key=%3Cscript%3E%22%26&"));
    assert_eq!((&row["key"], &row["values"]), (&json!(id), &json!(["2"])));
    // Looking a key up creates no row.
    let absent = page.json(&format!("/api/tables/{table}/row?key=x&"));
    assert_eq!(absent["status"], "default");
    assert_eq!(mneme.json("table describe t")["rows"], 1);

    mneme.refused(1, "console --listen 0.0.0.0:0", &["--tls-cert"]);
    mneme.refused(2, "console --tls-cert x", &["--tls-key"]);
    let taken = format!("127.0.0.1:{}", page.0);
    mneme.refused(1, &["console", "--listen", &taken], &[&taken, "in use"]);
}

#[test]
fn a_cache_is_shown_with_its_fill_hits_and_evictions() {
    let trio = Trio::start();
    let (client, ann) = (trio.client(), trio.principal("ann"));
    let mut options = CacheOptions::new(2 << 20);
    options.shards = Some(1);
    let [cache, _] = ["kv", "secret"].map(|name| client.create_cache(name, &options).unwrap());
    trio.mneme().ok("grant kv ann read");
    for name in 0..40_u8 {
        assert!(cache.put(&[[name]], &[&[b"value"]], None).unwrap()[0]);
    }
    cache.exists(&[[0_u8], [37], [38], [39]], None).unwrap();

    let top = Mneme::on(&ann).ok("top --once").stdout;
    let words = Vec::from_iter(top.split_whitespace()).join(" ");
    assert!(words.contains("kv 100.0% 75.0% 32 1 3 40 8"), "{top}");
    assert!(!top.contains("secret"), "{top}");
    let (_console, page) = Page::of(&ann);
    let shown = wait_for(SOON, "the cache's counts", || {
        let shown = page.json("/api/tables?")["tables"][0].clone();
        (shown["rows"] == 32).then_some(shown)
    });
    assert_eq!(shown["kind"], "cache");
    assert_eq!(shown["cache"]["evictions"], 8);
    assert_eq!(shown["cache"], Mneme::on(&ann).json("top")["caches"][0]);
}

/// I-13: neither the console nor `top` shows a client anything of a table without a grant.
#[test]
fn a_client_sees_its_tables_and_their_reads_in_place() {
    let mut trio = Trio::start();
    let (client, ann) = (trio.client_by(PathChoice::Local), trio.principal("ann"));
    let [shown, secret] =
        ["shown", "secret"].map(|name| Rows::create(&client, hashed(name, 2, sgd(1.0))));
    let keys: Vec<u64> = (0..100).collect();
    shown.assign(&keys, &[1.0; 200]);
    secret.assign(&keys, &[2.0; 200]);
    trio.mneme().ok("grant shown ann read");
    for line in ["begin secret", "begin shown", "grant shown ann read"] {
        trio.mneme().ok(&format!("bundle {line}"));
    }
    let (_console, page) = Page::of(&ann);
    let top = wait_for(SOON, "reads in place", || {
        assert_eq!(shown.pull(&keys), [1.0; 200]);
        assert_eq!(secret.pull(&keys), [2.0; 200]);
        let top = Mneme::on(&ann).json("top");
        (top["paths"][0]["name"] == "in-place").then_some(top)
    });
    let [table] = &top["tables"].as_array().unwrap()[..] else {
        panic!("{top}");
    };
    assert_eq!(table["name"], "shown");
    assert_eq!(
        table["pulled_rows_per_s"],
        top["total"]["pulled_rows_per_s"]
    );
    for route in ["overview?", "tables?", "bundles?", "history?by=table&"] {
        wait_until(SOON, route, || {
            assert_eq!(shown.pull(&keys), [1.0; 200]);
            assert_eq!(secret.pull(&keys), [2.0; 200]);
            let body = page.get(&format!("/api/{route}")).body;
            assert!(!body.contains("secret"), "{body}");
            body.contains("shown")
        });
    }
    let of_bundle = |name| page.get(&format!("/api/bundles?bundle={name}&")).status;
    assert!(of_bundle("shown") == 200 && of_bundle("secret") != 200);
    for part in ["shards", "settings", "snapshots", "keys", "row"] {
        let of = |rows: &Rows| page.get(&format!("/api/tables/{}/{part}?key=1&", rows.table.id()));
        let (own, other) = (of(&shown), of(&secret));
        assert_eq!((own.status, other.status), (200, 404), "{own:?} {other:?}");
        assert!(!own.body.contains("\"ann\"") && !other.body.contains("secret"));
    }

    // Only a table's admins see its other clients, and only cluster admins see their hosts.
    let [own] = &top["clients"].as_array().unwrap()[..] else {
        panic!("{top}");
    };
    assert_eq!(own["name"], "ann");
    assert_eq!(own["hosts"], json!(["127.0.0.1"]));
    assert_eq!(own["tables"], json!([]));
    trio.mneme().ok("grant shown ann admin");
    let busiest = |report: &dyn Fn() -> Value| {
        wait_for(SOON, "the busiest client", || {
            shown.assign(&keys, &[1.0; 200]);
            secret.assign(&keys, &[2.0; 200]);
            assert_eq!(shown.pull(&keys), [1.0; 200]);
            let client = report()["clients"][0].clone();
            let pushes = client["pushed_rows_per_s"].as_f64() > Some(0.0);
            (pushes && client["paths"].to_string().contains("in-place")).then_some(client)
        })
    };
    let for_ann = busiest(&|| page.json("/api/clients?"));
    assert_eq!(for_ann["tables"][0]["name"], "shown");
    let pushed = |of: &Value| of["pushed_rows_per_s"].as_f64().unwrap();
    assert!((pushed(&for_ann) - pushed(&for_ann["tables"][0])).abs() < 0.1);
    assert_eq!(for_ann["hosts"], json!([]));
    let for_admin = busiest(&|| trio.ok("top"));
    assert!(for_admin["tables"].to_string().contains("secret"));
    assert_eq!(for_admin["hosts"], json!(["127.0.0.1"]));
    assert_eq!(page.json("/api/clients?node=none&")["matching"], 0);

    trio.nodes[0].kill();
    wait_until(SOON, "the news", || {
        let problems = page.json("/api/overview?")["problems"].to_string();
        problems.contains("is dead") && problems.contains("Table shown has")
    });
}

#[test]
fn a_node_is_ready_for_the_next_restart_when_its_copies_are_back() {
    let mut fleet = Fleet::start(&[64]);
    let sockets = fleet.path("sockets");
    let setup = NodeSetup {
        before: Some(format!("export MNEME_SOCKET_DIR='{}'", sockets.display())),
        ..NodeSetup::with_mib(64)
    };
    fleet.add(setup).line("ready");
    fleet.ok(
        "table create t --kind dense --rows 16384 --dtype f32 --dim 64 --shards 2 --replicas 2",
    );
    assert_eq!(fleet.nodes[1].probe("/readyz/copies"), Some(200));
    fleet.ok("cluster set --copy-bandwidth 64KiB");
    fleet.lose(1);
    let keys: Vec<u64> = (0..16384).step_by(3).collect();
    let ones = vec![1.0; 64 * keys.len()];
    Rows::open(&fleet.client(), "t").assign(&keys, &ones);
    fleet.start_again(1).line("ready");
    assert_eq!(fleet.nodes[1].probe("/readyz"), Some(200));
    assert_eq!(fleet.nodes[1].probe("/readyz/copies"), Some(503));
    fleet.ok("cluster set --copy-bandwidth 1GiB");
    wait_until(SOON, "the node's copies", || {
        fleet.nodes[1].probe("/readyz/copies") == Some(200)
    });
    fleet.stop(0);
    // The killed process has left a socket, which its successor has deleted.
    assert_eq!(sockets.read_dir().unwrap().count(), 1);
    let in_place = Rows::open(&fleet.client_by(PathChoice::Local), "t");
    assert_eq!(in_place.pull(&keys), ones);
}

#[test]
fn bootstrap_creates_exactly_one_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let (mneme, path) = (
        Mneme::new().in_folder(folder.path()),
        folder.path().display(),
    );
    mneme.ok("cert init .");
    mneme.ok("cert issue meta --out meta");
    let all = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = |id: usize, data: &str| {
        let (own, all) = (&all[id - 1], all.join(","));
        let line = format!(
            "meta --bootstrap --id {id} --listen {own} --advertise {own} --join {all} \
             --cert {path}/meta --data {path}/{data}{id}"
        );
        Process::start("mneme meta", line.split(' '))
    };
    let mut members = [1, 2, 3].map(|id| start(id, "disk"));
    for member in &mut members {
        member.line("ready");
    }
    assert!(members[0].stderr().contains("founds it"));
    members[0].kill();
    let blank = start(1, "blank");
    wait_until(SOON, "its request to be let in", || {
        blank.stderr().contains("mneme meta add 1")
    });
    assert!(!blank.stderr().contains("founds it") && blank.stdout().is_empty());
    let alone = [
        "meta",
        "--bootstrap",
        "--id=1",
        "--listen=127.0.0.1:0",
        "--data=d",
        "--cert=meta",
    ];
    mneme.refused(2, &alone, &["--join"]);
}

#[test]
fn completions_and_man_pages_need_no_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let mneme = Mneme::new().in_folder(folder.path());
    for shell in ["bash", "zsh", "fish"] {
        let script = mneme.ok(&["completions", shell]).stdout;
        assert!(script.contains("token-file"), "{shell}");
    }
    mneme.ok("man pages");
    let page = std::fs::read_to_string(folder.path().join("pages/mneme-node-drain.1"));
    assert!(page.unwrap().contains("Move all copies off a node"));
}
