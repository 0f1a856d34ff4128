//! The table of requests to nodes in `docs/reference/requests.md`, held against the rules: a kind
//! of request that has no row there fails.

use std::fmt::Debug;

use mneme_proto::control::NodeRequest;
use mneme_proto::frame::{FrameKind, Missing};
use mneme_proto::grant::Level;

use crate::samples;

const PAGE: &str = include_str!("../../../docs/reference/requests.md");

/// Who may send a control request.
fn who(request: &NodeRequest) -> String {
    if let Some((_, level)) = request.needs() {
        return format!("grant `{level}`");
    }
    let who = match request {
        NodeRequest::LocalAccess | NodeRequest::Progress(()) => "`client`, `admin`",
        NodeRequest::LocalHello { .. } => "whoever shows a ticket or a session of the local socket",
        NodeRequest::Renew { .. } => "a session of the local socket",
        NodeRequest::PoolAccess | NodeRequest::TcpTicket => "`client`, `admin`",
        NodeRequest::PoolRenew { .. } => "the principal that opened the session",
        NodeRequest::RenewView { .. } | NodeRequest::CloseView { .. } => "the holder of the view",
        NodeRequest::Rdma(_) => {
            "`client`, `admin`, about their own sessions; grant `read` on a table that it names"
        }
        NodeRequest::Repository { .. } => "a grant on the repository, by the kind of request",
        NodeRequest::Holders { .. } => "every role; it concerns the tables with the grant `admin`",
        NodeRequest::Traffic(_) | NodeRequest::LastUse(_) => {
            "`client`, `admin`, about the tables that they may read"
        }
        other => panic!("say who may send {other:?}"),
    };
    who.to_owned()
}

fn name(request: &impl Debug) -> String {
    let text = format!("{request:?}");
    let end = text.find(|c: char| !c.is_alphanumeric());
    text[..end.unwrap_or(text.len())].to_owned()
}

#[test]
fn every_request_to_a_node_is_documented_with_its_level() {
    let frames = [
        (FrameKind::Pull, Level::of_pull(Missing::Default), ""),
        (
            FrameKind::Pull,
            Level::of_pull(Missing::Init),
            " with `--missing init`",
        ),
        (FrameKind::Push, Level::Write, ""),
        (FrameKind::Load, Level::Write, ""),
        (FrameKind::Fill, Level::Write, ""),
    ];
    let frames = frames.map(|(kind, level, how)| format!("| `{kind:?}`{how} | grant `{level}` |"));
    let control = samples::node_requests();
    let control = control
        .iter()
        .map(|r| format!("| `{}` | {} |", name(r), who(r)));
    let rows: Vec<String> = frames.into_iter().chain(control).collect();
    let section = PAGE.split("\n## Nodes\n").nth(1).expect("a section");
    let section = section.split("\n## ").next().unwrap_or_default();
    let found: Vec<&str> = section.lines().filter(|l| l.starts_with("| `")).collect();
    assert!(
        found == rows,
        "docs/reference/requests.md, Nodes:\n{}",
        rows.join("\n")
    );
}

/// The samples, from which the page's rows are made, cover every variant of the requests.
#[test]
fn no_request_is_without_a_sample() {
    let source = concat!(
        include_str!("../../src/messages/control.rs"),
        include_str!("../../src/messages/node_control.rs")
    );
    let variants = |of: &str| -> Vec<String> {
        let body = source
            .split(&format!("pub enum {of} {{\n"))
            .nth(1)
            .expect("an enum");
        let body = body.split("\n}\n").next().unwrap_or_default();
        let starts = |l: &&str| l.starts_with("    ") && l[4..].starts_with(char::is_uppercase);
        body.lines()
            .filter(starts)
            .map(|l| name(&format_args!("{}", l.trim())))
            .collect()
    };
    let node: Vec<String> = samples::node_requests().iter().map(name).collect();
    let catalogue: Vec<String> = samples::catalogue_requests().iter().map(name).collect();
    for (of, mut sampled) in [("NodeRequest", node), ("CatalogueRequest", catalogue)] {
        let mut declared = variants(of);
        assert!(declared.len() > 8, "{of} is not read right: {declared:?}");
        declared.sort();
        sampled.sort();
        assert_eq!(sampled, declared, "{of}: samples and variants");
    }
}
