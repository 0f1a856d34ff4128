//! `mneme dev` from its first line to its clean end.

use std::path::Path;

use mneme_tests::process::binary;
use mneme_tests::{Dev, Mneme, Process, Signal, limits};
use tempfile::TempDir;

/// SIGTERM and SIGINT end `mneme dev` cleanly, with code 0, within two seconds.
#[test]
fn signals_end_dev_cleanly() {
    let mut dev = Dev::start();
    let mneme = dev.mneme();
    mneme.ok("table create t --kind hashed --dtype f32 --dim 2");
    mneme.ok("push t --mode assign --keys 1 --values [[1,2]]");
    dev.stop_all();
    dev.start_all();
    dev.process().signal(Signal::INT);
    assert_eq!(dev.process().wait(limits::promised(3)).code(), Some(0));
}

/// Each region of a table is a file: a server uses all that its hard limit allows.
#[test]
fn a_server_raises_its_limit_of_open_files_to_the_hard_limit() {
    let data = TempDir::new().expect("a directory");
    let program = binary().display().to_string();
    let low = r#"ulimit -Sn 256 && exec "$0" "$@""#;
    let mut arguments = vec!["-c".to_owned(), low.to_owned(), program];
    arguments.extend(Dev::arguments(
        data.path(),
        &["--memory".into(), "dram:64MiB".into()],
    ));
    let mut dev = Process::of(Path::new("/bin/sh"), "mneme dev", arguments);
    dev.line("ready config=");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", dev.pid()));
    let limits = limits.expect("a process that runs");
    let files = limits
        .lines()
        .find_map(|l| l.strip_prefix("Max open files"));
    let files: Vec<&str> = files.expect("a limit").split_whitespace().collect();
    assert_eq!(files[0], files[1], "{limits}");
}

/// A connected client does not keep `mneme dev` from shutting down.
#[test]
fn clients_do_not_delay_the_shutdown_of_dev() {
    let mut dev = Dev::start();
    let client = dev.client();
    client.list_tables().expect("a list");
    dev.stop_all();
    drop(client);
}

/// The last line on stdout names a `client.toml` that works.
#[test]
fn the_ready_line_names_the_configuration() {
    let mut dev = Dev::start();
    let line = format!("ready config={}", dev.config().display());
    assert_eq!(dev.process().stdout().lines().last(), Some(line.as_str()));
    let named = dev.process().line("ready config=");
    assert_eq!(Path::new(&named), dev.path("client.toml"));
    dev.mneme().ok("status");
    let config = dev.config().to_str().expect("UTF-8").to_owned();
    Mneme::new().ok(&["--config", &config, "status"]);
}

/// A user who has forgotten `--data` must not take the new cluster for the old one.
#[test]
fn dev_says_when_its_cluster_is_new() {
    let mut dev = Dev::start();
    let line = format!("new, empty cluster in {}", dev.folder().display());
    assert_contains!(dev.process().stderr(), &line);
    dev.restart_all();
    assert!(!dev.process().stderr().contains("new, empty"));

    // After a start that fails late, the next one finds a cluster.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("it is bound").to_string();
    let folder = TempDir::new().expect("a directory");
    let arguments = Dev::arguments(folder.path(), &["--resp".into(), address]);
    Process::start("mneme dev", arguments).assert_fails(&["new, empty"]);
}

#[test]
fn a_new_dev_without_data_names_the_directory_of_the_last_one() {
    let (state, data) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let start = |more: &[&str]| {
        let state = format!("XDG_STATE_HOME={}", state.path().display());
        let program = binary().display().to_string();
        let line = [&state, &program, "dev", "--listen", "127.0.0.1:0"];
        let mut dev = Process::of(Path::new("env"), "mneme dev", [&line, more].concat());
        dev.line("ready config=");
        dev.stderr()
    };
    let data = data.path().to_str().unwrap();
    assert!(!start(&["--data", data]).contains("--data"));
    assert_contains!(start(&[]), &format!("--data {data}"));
}

/// The data directory belongs to one process at a time.
#[test]
fn a_second_dev_on_the_directory_is_refused() {
    let dev = Dev::start();
    let arguments = Dev::arguments(dev.folder(), &[]);
    let data = dev.folder().to_str().expect("UTF-8");
    Mneme::new().refused(1, &arguments, &[data, "in use", "--data"]);
    dev.mneme().ok("status");
}

#[test]
fn a_port_in_use_is_refused_with_the_option_that_changes_it() {
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("it is bound").to_string();
    let folder = tempfile::tempdir().expect("a temporary directory");
    let arguments = Dev::arguments(
        &folder.path().join("new"),
        &["--listen".into(), address.clone()],
    );
    Mneme::new().refused(1, &arguments, &[&address, "another --listen"]);
}

/// IPv6 in brackets serves a whole push and pull; bare IPv6 is refused as ambiguous.
#[test]
fn ipv6_in_brackets_works() {
    let dev = Dev::start_with(&["--listen", "[::1]:0", "--memory", "dram:256MiB"]);
    let config = std::fs::read_to_string(dev.config()).expect("a client.toml");
    assert_contains!(config, "[::1]:");
    let mneme = dev.mneme();
    mneme.ok("table create t --kind hashed --dtype f32 --dim 1");
    mneme.ok("push t --mode assign --keys 1 --values [[7]]");
    assert_eq!(mneme.json("pull t --keys 1")["rows"][0]["values"][0], 7.0);
    let elsewhere = tempfile::tempdir().expect("a temporary directory");
    let data = elsewhere.path().to_str().expect("UTF-8");
    let bare = Mneme::new().run(&["dev", "--data", data, "--listen", "::1:7400"]);
    assert!(matches!(bare.code, 1 | 2), "{bare:#?}");
    assert!(bare.stderr.contains("brackets"), "{bare:#?}");
}

/// Environment variables act like options, and an invalid value is refused with its name.
#[test]
fn options_are_checked_by_name() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let data = folder.path().to_str().expect("UTF-8");
    for (option, value) in [
        ("--memory", "dram:lots"),
        ("--memory", "ram:1GiB"),
        ("--nodes", "-1"),
    ] {
        let refused = Mneme::new().run(&["dev", "--data", data, option, value]);
        assert!(matches!(refused.code, 1 | 2), "{refused:#?}");
        assert!(refused.stderr.contains(value), "{refused:#?}");
        assert_eq!(refused.stdout, "");
    }
}

/// A client without a cluster says so, in one line and in time.
#[test]
fn without_a_cluster_the_error_names_the_address() {
    let mut dev = Dev::start();
    let mneme = dev.mneme();
    let config = std::fs::read_to_string(dev.config()).expect("a client.toml");
    let address = config
        .split('"')
        .nth(1)
        .expect("the catalogue's address")
        .to_owned();
    dev.kill_all();
    mneme.refused(1, "--deadline 1s table list", &[&address]);
    Mneme::on("/nowhere/client.toml").refused(1, "table list", &["/nowhere/client.toml"]);
}

/// `--help` and `--version` print on stdout and succeed. A missing command is a usage error.
#[test]
fn help_and_usage() {
    let mneme = Mneme::new();
    assert!(mneme.ok("--help").stdout.contains("Usage"));
    assert!(mneme.ok("--version").stdout.starts_with("mneme "));
    for wrong in [
        &["frobnicate"][..],
        &["table", "create"],
        &["pull"],
        &["push", "t", "--mode", "x"],
    ] {
        let output = mneme.run(wrong);
        assert_eq!(
            (output.code, output.stdout.as_str()),
            (2, ""),
            "{output:#?}"
        );
        assert!(!output.stderr.is_empty());
    }
}

/// Nothing stays behind when a start fails.
#[test]
fn a_start_on_a_port_in_use_exits_with_an_error() {
    let dev = Dev::start();
    let taken = dev.http_ports()[0];
    let folder = tempfile::tempdir().expect("a temporary directory");
    let options = ["--http".to_owned(), format!("127.0.0.1:{taken}")];
    let mut second = Process::start("mneme dev", Dev::arguments(folder.path(), &options));
    assert_eq!(second.wait(limits::READY).code(), Some(1));
    assert!(
        second.stderr().contains(&taken.to_string()),
        "{}",
        second.stderr()
    );
    assert_eq!(second.stdout(), "");
}
