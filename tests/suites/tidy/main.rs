//! The house rules that a machine can check. A rule that fails names the file and the line.
//!
//! The compiler and clippy already check unwraps, undocumented unsafe blocks and missing docs. This
//! test only checks that no crate switches those lints off.

mod folders;
mod invariants;
mod sources;

use std::fmt::Write;

use sources::{Source, crates, root, rust_sources, text_files};

/// Longest file, in lines.
const FILE_LINES_MAX: usize = 1000;
/// Longest function, in lines.
const FUNCTION_LINES_MAX: usize = 120;
/// The attribute that exempts a function from that limit.
const LONG_TABLE: &str = r#"#[expect(clippy::too_many_lines, reason = "a table of cases")]"#;
/// Longest line, in characters.
const COLUMNS_MAX: usize = 100;

/// Largest file, in bytes: a file that a script can make has no place in the history.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Names that say nothing of what is inside.
const EMPTY_NAMES: [&str; 6] = ["util", "utils", "common", "manager", "helper", "helpers"];

/// Top-level folders by layer, each with its crates from the lowest up. A crate may depend only on
/// the folders of lower layers (`server` never on `meta`), and on the lower crates of its folder.
const LAYERS: &[&[&[&str]]] = &[
    &[&["proto/macros", "proto"]],
    &[&[
        "crates/host",
        "crates/memory",
        "crates/snapshot",
        "crates/net",
    ]],
    &[
        &["meta"],
        &["server/core", "server"],
        &["client", "client/gpu"],
    ],
    &[&["admin/files", "admin/reports", "admin"], &["c"]],
    &[&[
        "cli/allocator",
        "cli/gateway",
        "cli/console",
        "cli/core",
        "cli",
    ]],
    &[&["python"], &["tests"]],
    &[&["benches/counts", "benches"]],
];

/// Hosts that a document or a comment may point to.
const HOSTS: [&str; 9] = [
    "[::1]",
    "127.0.0.1",
    "huggingface.co",
    "keepachangelog.com",
    "localhost",
    "numpy.org",
    "semver.org",
    "www.apache.org",
    "www.w3.org",
];

/// Fails with all findings at once.
fn report(rule: &str, findings: &[String]) {
    let mut list = String::new();
    for finding in findings {
        let _ = writeln!(list, "  {finding}");
    }
    assert!(findings.is_empty(), "{rule}:\n{list}");
}

/// Findings of `check`, which looks at one line, in files that `wanted` selects.
fn lines_where(
    sources: &[Source],
    wanted: impl Fn(&Source) -> bool,
    check: impl Fn(&Source, usize, &str) -> Option<String>,
) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources.iter().filter(|s| wanted(s)) {
        for (i, line) in source.text.lines().enumerate() {
            if let Some(what) = check(source, i, line) {
                findings.push(format!("{}:{}: {what}", source.path, i + 1));
            }
        }
    }
    findings
}

#[test]
fn files_begin_with_what_they_are_for() {
    let bare = rust_sources()
        .into_iter()
        .filter(|s| !s.text.starts_with("//!"));
    report(
        "a file starts with `//!`",
        &bare.map(|s| s.path).collect::<Vec<_>>(),
    );
}

#[test]
fn rust_files_stay_within_the_line_limit() {
    let long = rust_sources().into_iter().filter_map(|s| {
        let lines = s.text.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{}: {lines} lines", s.path))
    });
    report("a file has at most 1,000 lines", &long.collect::<Vec<_>>());
}

#[test]
fn files_are_small() {
    let bytes = |path: &std::path::Path| path.metadata().map_or(0, |m| m.len());
    let large = sources::files()
        .into_iter()
        .filter(|path| bytes(path) > FILE_BYTES_MAX);
    let large = large.map(|path| format!("{}: {} bytes", path.display(), bytes(&path)));
    report("a file has at most 256 KiB", &large.collect::<Vec<_>>());
}

#[test]
fn functions_fit_a_screen() {
    let mut long = Vec::new();
    for source in rust_sources() {
        let lines: Vec<&str> = source.text.lines().collect();
        for (start, line) in lines.iter().enumerate() {
            let bare = line.trim_start();
            let indent = line.len() - bare.len();
            let head = bare.split('(').next().unwrap_or_default();
            if !(head.starts_with("fn ") || head.contains(" fn ")) || bare.starts_with("//") {
                continue;
            }
            // A declaration, as in a trait or in `setters!`, has no body to measure.
            let signature_end = lines[start..].iter().find(|l| l.ends_with(['{', '}', ';']));
            if signature_end.is_some_and(|l| l.ends_with(';')) {
                continue;
            }
            // The code is formatted: the closing brace stands where the function began.
            let close = format!("{}}}", " ".repeat(indent));
            let end = lines[start..].iter().position(|l| *l == close).unwrap_or(0);
            let is_table = start > 0 && lines[start - 1].trim() == LONG_TABLE;
            if end + 1 > FUNCTION_LINES_MAX && !is_table {
                long.push(format!("{}:{}: {} lines", source.path, start + 1, end + 1));
            }
        }
    }
    report("a function has at most 120 lines", &long);
}

#[test]
fn lines_fit_the_page() {
    let long = |_: &Source, _: usize, line: &str| {
        let columns = line.chars().count();
        // Links and rows of tables cannot be broken.
        let whole = line.contains("://") || line.starts_with("//! |");
        (columns > COLUMNS_MAX && !whole).then(|| format!("{columns} columns"))
    };
    report(
        "a line has at most 100 columns",
        &lines_where(&rust_sources(), |_| true, long),
    );
}

#[test]
fn no_module_has_a_generic_name() {
    let empty = |part: &str| EMPTY_NAMES.contains(&part.trim_end_matches(".rs"));
    let found = rust_sources()
        .into_iter()
        .filter(|s| s.path.split('/').any(empty));
    report(
        "no utils, common, manager or helper",
        &found.map(|s| s.path).collect::<Vec<_>>(),
    );
}

#[test]
fn unsafe_code_stays_where_it_may_be() {
    let allowed = [
        "crates/memory/",
        "crates/net/src/rdma",
        "client/gpu/",
        "python/",
        "c/",
        "tests/simulation/cluster/src/stacks.rs",
        "tests/suites/rdma/gpu.rs",
        "tests/verbs/",
    ];
    let elsewhere = |s: &Source| !allowed.iter().any(|a| s.path.starts_with(a));
    let found = lines_where(&rust_sources(), elsewhere, |_, _, line| {
        let bare = line.trim_start();
        let code = !bare.starts_with("//") && !bare.starts_with('#') && !bare.contains('"');
        let words = ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern"];
        (code && words.iter().any(|w| bare.contains(w))).then(|| bare.to_owned())
    });
    report(
        "unsafe code is only in memory, net's rdma, gpu, python, c and stand-ins of the tests",
        &found,
    );
}

#[test]
fn no_crate_switches_the_house_lints_off() {
    let mut findings = Vec::new();
    for name in crates() {
        let manifest = sources::read(&format!("{name}/Cargo.toml"));
        if !manifest.contains("[lints]\nworkspace = true") {
            findings.push(format!("{name}/Cargo.toml: no `[lints] workspace = true`"));
        }
    }
    let lints = [
        "unwrap_used",
        "undocumented_unsafe_blocks",
        "todo",
        "unimplemented",
        "dbg_macro",
    ];
    findings.extend(lines_where(
        &rust_sources(),
        |_| true,
        |source, i, line| {
            let off =
                line.contains("allow(") && lints.iter().any(|l| line.contains(&format!("::{l}")));
            (off && !source.is_test(i)).then(|| line.trim().to_owned())
        },
    ));
    report("the workspace's lints hold everywhere", &findings);
}

/// The crates that the crate in this folder may depend on.
fn lower_crates(own: &str) -> Vec<&'static str> {
    let mut lower = Vec::new();
    for layer in LAYERS {
        for folder in *layer {
            if let Some(at) = folder.iter().position(|name| *name == own) {
                lower.extend(&folder[..at]);
                return lower;
            }
        }
        lower.extend(layer.concat());
    }
    panic!("{own} has no layer in tidy")
}

#[test]
fn imports_run_one_way() {
    let manifest = |folder: &str| sources::read(&format!("{folder}/Cargo.toml"));
    let mut findings = Vec::new();
    for name in crates() {
        let lower: String = lower_crates(&name).into_iter().map(manifest).collect();
        let own = manifest(&name);
        let used = own.lines().filter(|line| line.starts_with("mneme-"));
        for other in used.filter_map(|l| l.split(['.', ' ', '=']).next()) {
            if !lower.contains(&format!("name = \"{other}\"")) {
                findings.push(format!("{name} depends on {other}"));
            }
        }
    }
    report(
        "a crate depends only on the layers below its own",
        &findings,
    );
}

/// Programs that import, export or report need no command line, storage node or Raft.
#[test]
fn the_admin_library_is_light() {
    let mut findings = Vec::new();
    for name in ["admin", "admin/reports", "admin/files", "client"] {
        let manifest = sources::read(&format!("{name}/Cargo.toml"));
        let required = manifest.lines().filter(|l| !l.contains("optional = true"));
        let heavy = ["clap.", "clap = {", "mneme-server", "mneme-meta"];
        let found = required.filter(|l| heavy.iter().any(|word| l.starts_with(word)));
        findings.extend(found.map(|line| format!("{name}: {line}")));
    }
    report("admin needs neither clap nor server nor meta", &findings);
}

/// Every crate that one build of these packages compiles, with its features.
fn built_for(packages: &[&str]) -> Vec<String> {
    let tree = std::process::Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix", "none"])
        .args(packages.iter().flat_map(|package| ["--package", package]))
        .args(["--edges", "normal,build", "--format", "{p} [{f}]"])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(tree.status.success(), "{tree:?}");
    let crates = String::from_utf8_lossy(&tree.stdout).replace(" (*)", "");
    crates.lines().map(str::to_owned).collect()
}

/// A crate with other features is compiled again, and so is everything above it.
#[test]
fn the_python_package_uses_the_build_of_the_binary() {
    let (mut binary, package) = (built_for(&["mneme-cli"]), built_for(&["mneme-python"]));
    binary.retain(|built| !package.contains(built));
    report(
        "the Python package builds these with other features",
        &binary,
    );
}

/// `make c` names both packages.
#[test]
fn the_c_library_adds_only_itself_to_the_build_of_the_binary() {
    let binary = built_for(&["mneme-cli"]);
    let mut added = built_for(&["mneme-cli", "mneme-c"]);
    added.retain(|built| !built.is_empty() && !built.starts_with("mneme-c "));
    added.retain(|built| !binary.contains(built));
    report("`make c` compiles these too", &added);
}

#[test]
fn no_page_installs_the_other_project_of_this_name() {
    let is_page = |file: &Source| !file.path.ends_with(".rs");
    let found = lines_where(&text_files(), is_page, |_, _, line| {
        let mut words = line
            .split_once("pip install ")?
            .1
            .split(['`', '#'])
            .next()?
            .split(' ');
        words.any(|word| word == "mneme").then(|| line.to_owned())
    });
    report("the distribution is mneme-store", &found);
}

#[test]
fn every_crate_states_its_bounds() {
    // `host` and `allocator` only pass calls on, `macros` runs in the compiler, and `server`
    // exports the bounds of its core. `counts` only starts a node.
    let exempt = [
        "crates/host",
        "cli/allocator",
        "proto/macros",
        "benches/counts",
        "server",
    ];
    let none = |name: &String| {
        let is_there = |file: &&str| root().join(name).join(file).is_file();
        !exempt.contains(&name.as_str())
            && !["src/limits.rs", "src/limits/mod.rs"].iter().any(is_there)
    };
    report(
        "every crate has a limits.rs",
        &crates().into_iter().filter(none).collect::<Vec<_>>(),
    );
}

#[test]
fn tests_wait_for_conditions() {
    // These files sleep in short steps inside a loop with a deadline, and all other tests call
    // them. The simulation's time is virtual and advances only when every task is idle.
    let waits = |s: &Source| {
        s.path == "tests/src/wait.rs"
            || s.path.starts_with("tests/simulation/")
            || s.path.contains("/support/")
            || s.path.contains("/fixture/")
    };
    let found = lines_where(
        &rust_sources(),
        |s| !waits(s),
        |source, i, line| {
            let sleeps = ["thread::sleep(", "time::sleep(", " sleep("]
                .iter()
                .any(|w| line.contains(w));
            let quoted = line.contains("\", \"") || line.trim_start().starts_with("//");
            (sleeps && !quoted && source.is_test(i)).then(|| line.trim().to_owned())
        },
    );
    report("no test sleeps to wait", &found);
}

#[test]
fn nothing_points_at_one_machine() {
    let paths = ["/home/", "/root/", "/Users/", "/work/"];
    let mut findings = Vec::new();
    for file in text_files()
        .iter()
        .filter(|f| f.path != "tests/suites/tidy/main.rs")
    {
        for (i, line) in file.text.lines().enumerate() {
            let at = format!("{}:{}", file.path, i + 1);
            if let Some(path) = paths.iter().find(|p| line.contains(*p)) {
                findings.push(format!("{at}: {path}"));
            }
            // An S3 URL names a bucket, not a host.
            let line = line.replace("s3://", "");
            for url in line.split("://").skip(1) {
                let end = url
                    .find(['/', ' ', ')', '>', '"', '`', '{'])
                    .unwrap_or(url.len());
                let host = url[..end].trim_end_matches(['.', ',']);
                let bare = if host.starts_with('[') {
                    host.split_inclusive(']').next().unwrap_or(host)
                } else {
                    host.split(':').next().unwrap_or(host)
                };
                if !bare.is_empty() && !HOSTS.contains(&bare) {
                    findings.push(format!("{at}: host {bare}"));
                }
            }
        }
    }
    report(
        "no paths of one machine, no hosts but the known ones",
        &findings,
    );
}

#[test]
fn nothing_cites_a_document_that_is_not_in_the_repository() {
    let is_case_number = |word: &str| {
        let digits = word.strip_prefix('B').filter(|digits| digits.len() == 3);
        digits.is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()))
    };
    let is_checked = |path: &str| {
        [".rs", ".py", ".md"].iter().any(|end| path.ends_with(end))
            && path != "tests/suites/tidy/main.rs"
    };
    let found = lines_where(
        &text_files(),
        |file| is_checked(&file.path),
        |_, _, line| {
            let mut words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            // B200 is a model of graphics card.
            let tag =
                words.find(|word| *word == "DESIGN" || is_case_number(word) && *word < "B200");
            tag.map(str::to_owned)
        },
    );
    report("state the fact instead of citing such a tag", &found);
}

#[test]
fn links_between_documents_lead_somewhere() {
    let mut findings = Vec::new();
    for file in text_files().iter().filter(|f| f.path.ends_with(".md")) {
        let folder = root()
            .join(&file.path)
            .parent()
            .expect("a file has a folder")
            .to_owned();
        for link in file
            .text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            let target = link.split('#').next().unwrap_or_default();
            if !target.is_empty() && !target.contains("://") && !folder.join(target).exists() {
                findings.push(format!("{}: {target}", file.path));
            }
        }
    }
    report("links lead to files that exist", &findings);
}
