//! The invariants of ARCHITECTURE.md and the tests that prove them.
//!
//! A row of its table reads `| **I-5 whole** | what holds |`. A test proves an invariant if it
//! cites the number, in its documentation or in its body. An invariant without such a test must
//! say `Planned: CAPABILITY`. With `--nocapture` the list of tests is printed.

use std::collections::BTreeMap;

use crate::report;
use crate::sources::{Source, read, rust_sources};

/// The number of invariants in ARCHITECTURE.md.
const INVARIANTS: usize = 16;

struct Row {
    number: usize,
    planned: bool,
}

fn table() -> Vec<Row> {
    let text = read("ARCHITECTURE.md");
    let rows = text.lines().filter_map(|line| {
        let (name, holds) = line.strip_prefix("| **I-")?.split_once('|')?;
        let number = name.split(' ').next()?.parse().ok()?;
        let planned = holds.contains("Planned: ");
        Some(Row { number, planned })
    });
    rows.collect()
}

/// Numbers of the invariants that a text cites.
fn cited(text: &str) -> impl Iterator<Item = usize> + '_ {
    text.match_indices("I-").filter_map(|(at, mark)| {
        let rest = &text[at + mark.len()..];
        let digits = rest.find(|c: char| !c.is_ascii_digit());
        rest[..digits.unwrap_or(rest.len())].parse().ok()
    })
}

/// The tests of a file: each name, with the test's comments, attributes and body.
fn tests(source: &Source) -> Vec<(String, String)> {
    let lines: Vec<&str> = source.text.lines().collect();
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let bare = line.trim_start();
        let Some((_, rest)) = bare.split_once("fn ").filter(|_| source.is_test(at)) else {
            continue;
        };
        let above = lines[..at].iter().rev();
        let head = above.take_while(|l| l.trim_start().starts_with(['/', '#']));
        let head: Vec<&str> = head.copied().collect();
        let is_test = |l: &&str| l.trim_start().starts_with("#[") && l.contains("test");
        if !head.iter().any(is_test) {
            continue;
        }
        // The code is formatted: the closing brace stands where the function began.
        let close = format!("{}}}", " ".repeat(line.len() - bare.len()));
        let body = lines[at..].iter().take_while(|l| **l != close);
        let text: Vec<&str> = head.iter().chain(body).copied().collect();
        let name = rest.split(['(', '<']).next().unwrap_or_default();
        found.push((name.to_owned(), text.join("\n")));
    }
    found
}

/// The tests that cite each invariant.
fn proofs() -> BTreeMap<usize, Vec<String>> {
    let mut proofs: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for source in rust_sources() {
        for (name, text) in tests(&source) {
            for number in cited(&text) {
                let of_number = proofs.entry(number).or_default();
                let test = format!("{}::{name}", source.path);
                if of_number.last() != Some(&test) {
                    of_number.push(test);
                }
            }
        }
    }
    proofs
}

#[test]
fn every_invariant_has_a_test_or_a_plan() {
    let (rows, proofs) = (table(), proofs());
    let numbers: Vec<usize> = rows.iter().map(|r| r.number).collect();
    assert_eq!(
        numbers,
        (1..=INVARIANTS).collect::<Vec<_>>(),
        "rows of ARCHITECTURE.md"
    );
    for (number, tests) in &proofs {
        println!("I-{number}");
        for test in tests {
            println!("    {test}");
        }
    }
    let bare = |row: &&Row| !row.planned && !proofs.contains_key(&row.number);
    let unproved = rows.iter().filter(bare).map(|row| {
        let number = row.number;
        format!("I-{number}: no test cites it, and ARCHITECTURE.md does not say `Planned: `")
    });
    report(
        "invariants are proved or planned",
        &unproved.collect::<Vec<_>>(),
    );
}

#[test]
fn cited_invariants_exist() {
    let mut findings = Vec::new();
    for source in rust_sources() {
        for (i, line) in source.text.lines().enumerate() {
            for number in cited(line).filter(|n| !(1..=INVARIANTS).contains(n)) {
                findings.push(format!("{}:{}: I-{number}", source.path, i + 1));
            }
        }
    }
    report("only invariants that exist are cited", &findings);
}
