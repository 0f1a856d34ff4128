//! The client's examples as they were released.

use std::process::Command;

use mneme_tests::Fleet;
use mneme_tests::dev::Dev;
use mneme_tests::process::program;

/// Runs an example twice: the second time it finds the tables of the first.
fn run(dev: &Fleet, name: &str, words: &[&str]) {
    for _ in 0..2 {
        let path = program(&format!("examples/released_{name}"));
        let mut command = Command::new(path);
        command.args(words).env("MNEME_CONFIG", dev.config());
        let output = command.output().expect("it starts");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{name}: {said}");
        assert!(!output.stdout.is_empty(), "{name} prints something");
    }
}

#[test]
fn examples_run() {
    let dev = Dev::start();
    run(&dev, "train", &[]);
    run(&dev, "pull", &["example-train", "1", "2"]);
    run(&dev, "engram_rows", &[]);
}
