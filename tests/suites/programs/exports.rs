//! The names that `mneme_client` and `mneme_admin` export: types, functions, methods, fields and
//! variants.
//!
//! `exports.txt` records them, one a line. The record may only grow. The sources are read as
//! rustfmt leaves them: an item's parts are indented by one step.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

const RECORD: &str = include_str!("exports.txt");

#[test]
fn what_was_exported_is_exported() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut found = exports(&root.join("client/src"));
    found.extend(admin_exports(&root.join("admin/src")));
    let record: BTreeSet<String> = RECORD.lines().map(str::to_owned).collect();
    let gone: Vec<&String> = record.difference(&found).collect();
    assert!(gone.is_empty(), "programs use these names: {gone:#?}");
    let new: Vec<&String> = found.difference(&record).collect();
    assert!(new.is_empty(), "add these lines to exports.txt: {new:#?}");
}

/// A public item: where it stands, and its parts.
type Items = HashMap<String, BTreeSet<String>>;

fn exports(root: &Path) -> BTreeSet<String> {
    let library = fs::read_to_string(root.join("lib.rs")).expect("the crate's root");
    let (mut items, mut blocking) = (Items::new(), Items::new());
    for path in sources(root) {
        let text = fs::read_to_string(&path).expect("a source");
        let is_blocking = path
            .strip_prefix(root)
            .is_ok_and(|p| p.starts_with("blocking"))
            || path.ends_with("blocking.rs");
        read(
            &text,
            if is_blocking {
                &mut blocking
            } else {
                &mut items
            },
        );
        read(&generated_blocking(&text), &mut blocking);
    }
    let mut found = BTreeSet::new();
    for name in names_used(&library) {
        found.insert(name.clone());
        let parts = items.get(&name).into_iter().flatten();
        found.extend(parts.map(|part| format!("{name}::{part}")));
    }
    // The blocking module also exports types that are defined outside it.
    let module = fs::read_to_string(root.join("blocking/mod.rs")).expect("the module's root");
    for name in names_used(&module) {
        let parts = items.get(&name).cloned().unwrap_or_default();
        blocking.entry(name).or_insert(parts);
    }
    for (name, parts) in &blocking {
        found.insert(format!("blocking::{name}"));
        found.extend(parts.iter().map(|part| format!("blocking::{name}::{part}")));
    }
    let limits = fs::read_to_string(root.join("limits.rs")).expect("the crate's bounds");
    found.extend(
        limits
            .lines()
            .filter_map(item)
            .map(|name| format!("limits::{name}")),
    );
    found
}

/// The `impl` blocks of a source that `#[mneme_macros::blocking]` repeats, with `pub` on exactly
/// the methods that it generates. A method's option is its last attribute.
fn generated_blocking(text: &str) -> String {
    let blocks = text.split("\n#[mneme_macros::blocking]\n").skip(1);
    let blocks = blocks.filter_map(|rest| rest.split_inclusive("\n}\n").next());
    String::from_iter(blocks)
        .replace("#[blocking(skip)]\n    pub ", "")
        .replace("#[blocking(hidden)]\n    pub(crate) ", "pub ")
}

/// The names at the root of `mneme_admin`, and in the modules that the manual mentions.
fn admin_exports(root: &Path) -> BTreeSet<String> {
    let text = |path| fs::read_to_string(path).expect("a source");
    let mut items = Items::new();
    // The methods that `version_setters!` writes stand one step deeper in that macro.
    let shared = text(root.join("version/options.rs")).replace("\n        pub fn", "\n    pub fn");
    let shared = shared.lines().filter(|line| line.starts_with("    pub fn"));
    let shared = Vec::from_iter(shared).join("\n") + "\n    version_setters!(";
    let reports = sources(&root.join("../../admin/reports/src"));
    for path in sources(root).into_iter().chain(reports) {
        read(
            &text(path).replace("    version_setters!(", &shared),
            &mut items,
        );
    }
    let mut found = BTreeSet::new();
    for (module, file) in [
        ("admin", "lib.rs"),
        ("admin::reports", "reports/mod.rs"),
        ("admin::snapshots", "snapshots/mod.rs"),
    ] {
        let text = text(root.join(file));
        for name in names_used(&text)
            .into_iter()
            .chain(text.lines().filter_map(item))
        {
            let (item, name) = name.split_once(" as ").unwrap_or((&name, &name));
            let parts = items.get(item).into_iter().flatten();
            found.extend(parts.map(|part| format!("{module}::{name}::{part}")));
            found.insert(format!("{module}::{name}"));
        }
    }
    found
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|e| e == "rs") && !path.ends_with("tests.rs") {
            found.push(path);
        }
    }
    found
}

/// The names that the library's `pub use` lines bring.
fn names_used(library: &str) -> Vec<String> {
    let mut names = Vec::new();
    for used in library.split("\npub use ").skip(1) {
        let used = used.split(';').next().unwrap_or_default();
        let list = used.rsplit("::").next().unwrap_or_default();
        let list = match used.split_once('{') {
            Some((_, list)) => list.trim_end_matches('}'),
            None => list,
        };
        let each = list
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        names.extend(each.map(str::to_owned));
    }
    names
}

/// Adds the public items of a source and the public parts of each.
fn read(text: &str, items: &mut Items) {
    let mut current: Option<(String, bool)> = None;
    for line in text.lines() {
        if line.starts_with("#[cfg(test)]") {
            return;
        }
        if let Some(name) = item(line) {
            items.entry(name.clone()).or_default();
            current = Some((name, line.starts_with("pub enum")));
        } else if let Some(rest) = line.strip_prefix("impl") {
            current = implemented(rest).map(|name| (name, false));
        } else if line.starts_with('}') {
            current = None;
        } else if let Some((name, is_enum)) = &current
            && let Some(part) = part(line, *is_enum)
        {
            items.entry(name.clone()).or_default().insert(part);
        }
    }
}

/// The name of a public item that begins here.
fn item(line: &str) -> Option<String> {
    let rest = line.strip_prefix("pub ")?;
    let rest = rest.strip_prefix("const fn ").unwrap_or(rest);
    let kinds = ["struct ", "enum ", "const ", "fn ", "type ", "trait "];
    let name = kinds.iter().find_map(|kind| rest.strip_prefix(kind));
    word(name.unwrap_or_default())
}

/// The type of an inherent `impl`.
fn implemented(rest: &str) -> Option<String> {
    let rest = match rest.strip_prefix('<') {
        Some(generic) => generic.split_once("> ")?.1,
        None => rest.trim_start(),
    };
    (!rest.contains(" for ")).then(|| word(rest)).flatten()
}

/// A public method, field or variant.
fn part(line: &str, is_enum: bool) -> Option<String> {
    let line = line.strip_prefix("    ")?;
    if is_enum {
        return word(line).filter(|name| name.starts_with(char::is_uppercase));
    }
    // The methods in a `setters!` block are indented by one more step, and have no body.
    let setter = line.strip_prefix("    ").filter(|line| line.ends_with(';'));
    let mut rest = setter.unwrap_or(line).strip_prefix("pub ")?;
    for before in ["async ", "const ", "fn "] {
        rest = rest.strip_prefix(before).unwrap_or(rest);
    }
    word(rest)
}

fn word(text: &str) -> Option<String> {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_');
    let name = &text[..end.unwrap_or(text.len())];
    (!name.is_empty()).then(|| name.to_owned())
}
