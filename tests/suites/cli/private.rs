//! What a cluster keeps to itself: files, private keys, roles of certificates, names in metrics.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use mneme_tests::{Dev, Mneme};

/// A directory and everything inside.
fn all_of(path: &Path) -> Vec<PathBuf> {
    let mut found = vec![path.to_owned()];
    if path.is_dir() {
        for entry in fs::read_dir(path).expect("readable") {
            found.extend(all_of(&entry.expect("readable").path()));
        }
    }
    found
}

fn others_may(path: &Path) -> u32 {
    fs::metadata(path).expect("it is there").mode() & 0o077
}

/// I-13: other users of the host read nothing of a cluster, neither rows at rest nor core files. A
/// directory that an earlier release made is closed when the cluster starts.
#[test]
fn other_users_cannot_read_a_cluster() {
    let mut dev = Dev::start();
    let folder = tempfile::tempdir().expect("a folder");
    let rows = folder.path().join("rows.npy");
    let header = "{'descr': '<f4', 'fortran_order': False, 'shape': (2, 2), }";
    let mut file = b"\x93NUMPY\x01\x00\x76\x00".to_vec();
    file.extend(format!("{header:<117}\n").bytes());
    file.extend([1f32, 2.0, 3.0, 4.0].iter().flat_map(|v| v.to_le_bytes()));
    fs::write(&rows, file).expect("written");
    let rows = rows.to_str().expect("UTF-8");
    dev.mneme()
        .ok(&["import", "words", rows, "--create", "--seal"]);
    let limits = fs::read_to_string(format!("/proc/{}/limits", dev.process().pid()));
    let limits = limits.expect("this system's");
    let core = limits.lines().find(|l| l.starts_with("Max core file size"));
    let soft = core.and_then(|line| line.split_whitespace().nth(4));
    assert_eq!(soft, Some("0"), "{limits}");
    assert_eq!(others_may(dev.folder()), 0);
    let holds_rows = |path: &PathBuf| path.is_file() && !path.to_string_lossy().contains("certs/");
    for path in all_of(&dev.path("nodes")).iter().filter(|p| holds_rows(p)) {
        assert_eq!(others_may(path), 0, "{}", path.display());
    }

    dev.stop_all();
    for path in all_of(dev.folder()) {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("changed");
    }
    dev.start_all();
    for path in all_of(dev.folder()) {
        assert_eq!(others_may(&path), 0, "{}", path.display());
    }
    assert!(dev.process().stderr().contains("other users could read"));
    dev.mneme().ok("pull words --keys 1");
}

/// I-13: `cert issue` does not give the role node to a name that merely begins with `node`, and
/// prints what it issued.
#[test]
fn cert_issue_prints_the_role_and_the_expiry() {
    let folder = tempfile::tempdir().expect("a folder");
    let mneme = Mneme::new().in_folder(folder.path());
    mneme.ok("cert init ca");
    let issue = |name: &str, more: &[&str]| {
        let out = format!("certs/{name}");
        let words = [
            &["cert", "issue", name, "--authority", "ca", "--out", &out],
            more,
        ]
        .concat();
        mneme.json(&words)
    };
    let made = issue("nodejs-frontend", &[]);
    assert_eq!(made["role"], "client", "{made}");
    assert_eq!(issue("node_1", &[])["role"], "node");
    let (week, year) = (issue("ann", &["--days", "7"]), issue("bob", &[]));
    let end = |made: &serde_json::Value| made["expires"].as_str().expect("a date").to_owned();
    assert!(end(&week) < end(&year), "{week} {year}");
    mneme.refused(2, "cert issue x --out x --days 0", &["--days"]);
}

/// A private key that other users can read causes a warning with the remedy, but no failure.
#[test]
fn a_private_key_that_others_can_read_causes_a_warning() {
    let dev = Dev::start();
    let key = dev.path("certs/client/key.pem");
    fs::set_permissions(&key, Permissions::from_mode(0o644)).expect("changed");
    let output = dev.mneme().ok("status");
    let remedy = format!("chmod 600 {}", key.display());
    assert_contains!(output.stderr, &remedy);
}

/// I-13: whoever may scrape a node need not learn what its tables are called.
#[test]
fn metrics_can_leave_names_out() {
    let dev = Dev::start_with(&["--no-metrics-names", "--memory", "dram:256MiB"]);
    let create = "table create secret-plans --kind hashed --dtype f32 --dim 2";
    dev.mneme().ok(create);
    let text = dev.metrics();
    assert!(!text.contains("secret-plans"), "{text}");
    assert_contains!(text, "table=\"#");
}
