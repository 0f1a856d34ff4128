//! What the documents show parses: every `mneme` line in their code blocks names commands and
//! options that the binary has.

use std::path::{Path, PathBuf};
use std::process::Command;

use mneme_tests::Mneme;
use mneme_tests::dev::Dev;
use mneme_tests::process::example;

/// The README, and the pages that it leads to.
fn documents() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let pages = std::fs::read_dir(root.join("docs")).expect("a folder of pages");
    let pages = pages.map(|page| page.expect("readable").path());
    let pages = pages.filter(|page| page.extension().is_some_and(|e| e == "md"));
    pages.chain([root.join("README.md")]).collect()
}

/// Command lines of a document: lines of code blocks that begin with `mneme`, continued lines
/// joined, what follows `#`, `|`, `>` or `&` cut off.
fn command_lines(document: &Path) -> Vec<Vec<String>> {
    let text = std::fs::read_to_string(document)
        .expect("a document")
        .replace("\\\n", " ");
    let mut in_block = false;
    let mut found = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            // A block of text is output. Every block ends with a line that names no language.
            in_block = !["```", "```text"].contains(&line.trim());
        } else if in_block && line.trim_start().starts_with("mneme ") {
            let ends = |word: &&str| !["#", "|", ">", "&", "&&"].contains(word);
            let mut words = line.split_whitespace().skip(1).take_while(ends).peekable();
            if words.next_if_eq(&"--config").is_some() {
                words.next();
            }
            found.push(words.map(str::to_owned).collect());
        }
    }
    found
}

#[test]
fn every_command_of_the_documents_exists() {
    let documents = documents();
    let lines: Vec<_> = documents.iter().flat_map(|d| command_lines(d)).collect();
    assert!(
        lines.len() > 30,
        "{documents:?} show {} commands",
        lines.len()
    );
    let mneme = Mneme::new();
    for words in lines {
        let is_word = |w: &&String| w.chars().all(|c| c.is_ascii_lowercase());
        let mut path: Vec<&str> = words
            .iter()
            .take_while(is_word)
            .map(String::as_str)
            .collect();
        // A positional argument may look like a subcommand: drop words until `--help` works.
        let help = loop {
            assert!(!path.is_empty(), "no command in {words:?}");
            let output = mneme.run(&[&path[..], &["--help"]].concat());
            if output.code == 0 {
                break output.stdout;
            }
            path.pop();
        };
        for option in words.iter().filter(|w| w.starts_with("--")) {
            assert!(
                help.contains(option.as_str()),
                "{words:?}: no {option} in\n{help}"
            );
        }
    }
}

/// A member starts as the systemd service starts it, with all options in the file.
#[test]
fn a_member_starts_from_a_file_alone() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/meta.toml");
    // The start gets as far as the certificate, which this machine does not have.
    Mneme::new().refused(1, &["meta", "--config", file], &["/etc/mneme/certs/m1"]);
    Mneme::new().refused(2, "meta --id 1", &["--listen"]);
}

/// The example files of `deploy/` hold only keys that are options of their command.
#[test]
fn every_key_of_the_deployment_exists() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
    for (file, command) in [("meta.toml", "meta"), ("server.toml", "server")] {
        let text = std::fs::read_to_string(format!("{folder}/{file}")).expect("an example");
        let help = Mneme::new().ok(&[command, "--help"]).stdout;
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        for key in lines
            .filter_map(|line| line.split(" = ").next())
            .filter(|k| !k.is_empty())
        {
            let option = format!("--{}", key.replace('_', "-"));
            assert!(help.contains(&option), "{file}: no {option} in\n{help}");
        }
    }
}

/// The example `quickstart` calls `ClientSettings::discover`.
#[test]
fn a_rust_program_finds_the_named_cluster_or_else_the_last_dev() {
    let dev = Dev::start();
    let create = "table create items --kind hashed --dtype f32 --dim 4 --optimizer sgd";
    dev.mneme().ok(create);
    let state = tempfile::tempdir().expect("a folder");
    let run = |named: Option<&Path>| {
        let mut command = Command::new(example("quickstart"));
        command.env("XDG_STATE_HOME", state.path());
        match named {
            Some(path) => command.env("MNEME_CONFIG", path),
            None => command.env_remove("MNEME_CONFIG"),
        };
        let output = command.output().expect("it starts");
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(()).ok_or(error)
    };
    let error = run(None).expect_err("no cluster is known");
    assert_contains!(error, "NotFound");
    run(Some(dev.config())).expect("the variable names the cluster");

    let folder = state.path().join("mneme");
    std::fs::create_dir(&folder).expect("a folder");
    let record = format!("{}\n", dev.config().display());
    std::fs::write(folder.join("last-dev"), record).expect("written");
    run(None).expect("the last `mneme dev` is found");
    let error = run(Some(&folder.join("typo.toml"))).expect_err("the variable comes first");
    assert_contains!(error, "typo.toml");
}
