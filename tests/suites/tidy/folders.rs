//! Folders of one crate do not import each other in a circle.
//!
//! At each level of a crate, the modules are the nodes of an import graph; a folder `x/` and its
//! `x.rs` are one node. An import is a path that begins with `crate::` or `super::` outside of
//! tests. A chain of imports that leaves a folder must not return to it, not even through single
//! files. The level's parent file (`lib.rs`, `mod.rs`) is not a node. A name that it re-exports
//! counts as an import of the module that defines the name.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::report;
use crate::sources::{Source, crates, rust_sources};

/// Names from a crate's root to a module or to an item in it.
type Names = Vec<String>;

/// The module that a file is, and what its code refers to.
struct File {
    module: Names,
    paths: Vec<Names>,
    /// The file's re-exports: each name with the path that it refers to.
    exports: Vec<(String, Names)>,
}

/// A crate's modules and the imports between them.
struct Crate {
    files: Vec<File>,
    modules: BTreeSet<Names>,
    exports: BTreeMap<Names, Names>,
}

/// The code of a file without its tests, comments and string literals.
fn code(source: &Source) -> String {
    let lines = source.text.lines().enumerate();
    let kept = lines.take_while(|(at, _)| !source.is_test(*at));
    let bare = kept.map(|(_, line)| {
        let line = line.split("//").next().unwrap_or_default();
        // Every second part is inside a string literal.
        line.split('"').step_by(2).collect::<Vec<_>>().join(" ")
    });
    bare.collect::<Vec<_>>().join("\n")
}

/// The paths of a `use` tree or an expression at the start of `text`, and what follows them.
fn tree<'a>(text: &'a str, before: &[String], found: &mut Vec<Names>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = tree(rest, before, found).trim_start();
            match rest.strip_prefix(',') {
                Some(more) => rest = more,
                None => return rest.strip_prefix('}').unwrap_or(rest),
            }
        }
    }
    let word = |c: char| c.is_alphanumeric() || c == '_';
    let (name, rest) = text.split_at(text.find(|c| !word(c)).unwrap_or(text.len()));
    let mut names = before.to_vec();
    if !name.is_empty() {
        names.push(name.to_owned());
    }
    match rest.strip_prefix("::") {
        Some(below) if below.starts_with(|c| word(c) || c == '{') => tree(below, &names, found),
        _ => {
            found.push(names);
            // `Name as Other` gives the name that others see.
            match rest.trim_start().strip_prefix("as ") {
                Some(other) => other.trim_start().trim_start_matches(word),
                None => rest,
            }
        }
    }
}

/// A path as written in `module`, from the crate's root on.
fn resolve(module: &[String], path: &[String]) -> Names {
    let ups = path.iter().take_while(|n| *n == "super").count();
    let here = match path.first().map(String::as_str) {
        Some("crate") => return path[1..].to_vec(),
        Some("self") => return [module, &path[1..]].concat(),
        _ => &module[..module.len().saturating_sub(ups)],
    };
    [here, &path[ups..]].concat()
}

impl File {
    fn read(folder: &str, source: &Source) -> Option<Self> {
        let path = source.path.strip_prefix(folder)?.strip_suffix(".rs")?;
        let mut module: Names = path.split('/').map(str::to_owned).collect();
        if matches!(module.last()?.as_str(), "lib" | "main" | "mod") {
            module.pop();
        }
        let code = code(source);
        let mut paths = Vec::new();
        for start in ["crate::", "super::"] {
            for (at, _) in code.match_indices(start) {
                let inside = code[..at].ends_with([':', '_']) || code[..at].ends_with("pub(in ");
                if !inside && !code[..at].ends_with(char::is_alphanumeric) {
                    tree(&code[at..], &[], &mut paths);
                }
            }
        }
        let paths = paths.iter().map(|p| resolve(&module, p)).collect();
        let mut exports = Vec::new();
        for (at, start) in code.match_indices("use ") {
            let line = code[..at].rsplit('\n').next().unwrap_or_default();
            if line.starts_with("pub") {
                let mut names = Vec::new();
                tree(&code[at + start.len()..], &[], &mut names);
                let names = names.iter().map(|p| resolve(&module, p));
                exports.extend(names.filter_map(|p| Some((p.last()?.clone(), p))));
            }
        }
        Some(Self {
            module,
            paths,
            exports,
        })
    }
}

impl Crate {
    fn new(files: Vec<File>) -> Self {
        let modules = files.iter().map(|f| f.module.clone()).collect();
        let exported = files.iter().flat_map(|f| {
            let named = f.exports.iter();
            named.map(|(name, from)| {
                (
                    [&f.module[..], std::slice::from_ref(name)].concat(),
                    from.clone(),
                )
            })
        });
        let exports = exported.collect();
        Self {
            files,
            modules,
            exports,
        }
    }

    /// The child module of `level` that a path leads to, if there is one.
    fn child(&self, level: &[String], path: &[String]) -> Option<String> {
        let mut path = path.to_vec();
        // A re-export may lead to another one.
        for _ in 0..8 {
            let child = path.get(..=level.len())?;
            if !child.starts_with(level) {
                return None;
            }
            if self.modules.iter().any(|m| m.starts_with(child)) {
                return child.last().cloned();
            }
            path = self.exports.get(child)?.clone();
        }
        None
    }

    /// For each folder of `level`, the shortest chain of imports that leaves it and returns to it.
    fn chains(&self, level: &[String]) -> Vec<String> {
        let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for file in &self.files {
            let Some(from) = self.child(level, &file.module) else {
                continue;
            };
            let to = file.paths.iter().filter_map(|p| self.child(level, p));
            let others: Vec<String> = to.filter(|to| *to != from).collect();
            imports.entry(from).or_default().extend(others);
        }
        let is_folder = |child: &String| {
            let path = [level, std::slice::from_ref(child)].concat();
            let mut below = self.modules.iter();
            below.any(|m| m.len() > path.len() && m.starts_with(&path))
        };
        let folders = imports.keys().filter(|child| is_folder(child));
        folders.filter_map(|f| shortest(&imports, f)).collect()
    }
}

fn shortest(imports: &BTreeMap<String, BTreeSet<String>>, folder: &String) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut next = VecDeque::from([vec![folder]]);
    while let Some(chain) = next.pop_front() {
        for to in imports.get(*chain.last()?).into_iter().flatten() {
            let longer = [&chain[..], &[to]].concat();
            if to == folder {
                let names: Vec<&str> = longer.iter().map(|n| n.as_str()).collect();
                return Some(names.join(" -> "));
            }
            if seen.insert(to) {
                next.push_back(longer);
            }
        }
    }
    None
}

/// The import cycles at all levels of the crate whose sources are in `folder`.
fn circles(folder: &str, sources: &[Source]) -> Vec<String> {
    let code = sources.iter().filter(|s| !s.is_test(0));
    let all = Crate::new(code.filter_map(|s| File::read(folder, s)).collect());
    let levels: BTreeSet<&[String]> = all
        .modules
        .iter()
        .filter_map(|m| Some(m.split_last()?.1))
        .collect();
    let mut found = Vec::new();
    for level in levels {
        let place = format!("{folder}{}", level.join("/"));
        let chains = all.chains(level).into_iter();
        found.extend(chains.map(|c| format!("{}: {c}", place.trim_end_matches('/'))));
    }
    found
}

#[test]
fn folders_of_a_crate_form_no_circle() {
    let sources = rust_sources();
    let names = crates().into_iter();
    let found = names.flat_map(|name| circles(&format!("{name}/src/"), &sources));
    report(
        "a chain of imports that leaves a folder never returns to it",
        &found.collect::<Vec<_>>(),
    );
}

#[test]
fn a_planted_circle_is_found() {
    let found = |files: &[(&str, &str)]| {
        let sources = files.iter().map(|(path, text)| Source::new(path, text));
        circles("x/src/", &sources.collect::<Vec<_>>())
    };
    let direct = [
        ("x/src/a/d.rs", "use crate::b;"),
        ("x/src/b.rs", "use super::a::C;"),
    ];
    assert_eq!(found(&direct), ["x/src: a -> b -> a"]);
    let by_group = [
        (
            "x/src/a/b.rs",
            "use crate::{\n    c::D,\n    e::{self, F as G},\n};",
        ),
        ("x/src/c.rs", "// crate::a\nfn f() -> &str { \"crate::a\" }"),
        ("x/src/e.rs", "fn f() { crate::a::b() }"),
    ];
    assert_eq!(found(&by_group), ["x/src: a -> e -> a"]);
    let by_export = [
        ("x/src/lib.rs", "pub use a::{Name, Other};"),
        ("x/src/a/d.rs", "use crate::b::B;"),
        ("x/src/b.rs", "use crate::Other;"),
    ];
    assert_eq!(found(&by_export), ["x/src: a -> b -> a"]);
    let below = [
        ("x/src/a/b/e.rs", "use super::super::c::C;"),
        ("x/src/a/c.rs", "use crate::a::b::B;"),
        ("x/src/d.rs", "use crate::a::b::B;"),
    ];
    assert_eq!(found(&below), ["x/src/a: b -> c -> b"]);
    let files = [
        ("x/src/a.rs", "use crate::b;"),
        ("x/src/b.rs", "use crate::a;"),
    ];
    assert!(found(&files).is_empty(), "two files without folders");
}
