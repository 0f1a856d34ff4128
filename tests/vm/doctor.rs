//! `mneme doctor` on a real kernel's devices, and whether its remedies work.

use mneme_tests::guest::{Dax, Guest, shell};
use serde_json::Value;

/// The finding of one check, when the command is started through `wrapper`.
fn finding(wrapper: &str, check: &str) -> Value {
    let report = shell(&format!("{wrapper} mneme doctor --json"));
    let report: Value = serde_json::from_str(&report).expect("JSON");
    let mut findings = report["findings"].as_array().expect("a list").iter();
    findings.find(|f| f["check"] == check).expect(check).clone()
}

/// Runs the first command that is quoted in backticks in `text`.
fn follow(text: &Value) {
    let mut quoted = text.as_str().expect("a text").split('`').skip(1).step_by(2);
    shell(quoted.find(|words| words.contains(' ')).expect("a command"));
}

fn cure(check: &str) {
    let before = finding("", check);
    assert_eq!(before["status"], "warning", "{before}");
    follow(&before["remedy"]);
    let after = finding("", check);
    assert_eq!(after["status"], "ok", "{after}");
}

#[test]
fn remedies_cure_their_warnings() {
    Guest::new().rdma().cxl(256).dax(Dax::Movable).run(|| {
        let limited = "prlimit --memlock=65536";
        assert_eq!(finding(limited, "memlock")["status"], "ok");
        let limited = format!("setpriv --bounding-set -ipc_lock {limited}");
        assert_eq!(finding(&limited, "memlock")["status"], "warning");
        shell("sysctl -w net.core.rmem_max=212992");
        cure("udp-receive-buffer");

        follow(&finding("", "dax")["details"][0]);
        let summary = "dax0.0, devdax, 256.0 MiB, alignment 2.0 MiB";
        assert_eq!(finding("", "dax")["summary"], summary);
        shell("daxctl disable-device dax0.0");
        cure("dax");
        let stranger = finding("setpriv --reuid 1000", "dax").to_string();
        assert!(stranger.contains("permission denied"), "{stranger}");

        shell("daxctl reconfigure-device dax0.0 --mode system-ram");
        println!("{}", shell("mneme doctor"));
        cure("numa");
    });
}

#[test]
fn an_rdma_card_sends_a_message_to_itself() {
    Guest::new().rdma().run(|| {
        let summary = "rxe0 port 1 has sent a message to itself";
        assert_eq!(finding("", "rdma-loopback")["summary"], summary);
        let limited = "setpriv --bounding-set -ipc_lock prlimit --memlock=0";
        assert_eq!(finding(limited, "rdma-loopback")["status"], "warning");

        shell("rm /usr/lib/*/libibverbs.so*");
        let without = finding("", "rdma").to_string();
        assert!(without.contains("install libibverbs1"), "{without}");
    });
}
