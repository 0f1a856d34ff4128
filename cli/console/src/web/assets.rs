//! The files of the page, which are compiled into the binary. They hold no data of a cluster.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        [$((concat!("/", $name), include_str!(concat!("../../assets/", $name)))),*]
    };
}

const PAGE: &str = include_str!("../../assets/index.html");

/// The path and the text of each file that the page loads.
const PARTS: &[(&str, &str)] = &files![
    "api.js",
    "bundles.js",
    "chart.js",
    "clients.js",
    "cluster.js",
    "dom.js",
    "format.js",
    "icon.svg",
    "key.js",
    "main.js",
    "shards.js",
    "style.css",
    "table.js",
    "tables.js",
    "tenants.js",
    "traffic.js",
    "widgets.js",
];

pub(super) fn is_part_of_page(path: &str) -> bool {
    PARTS.iter().any(|(own, _)| *own == path)
}

pub(super) async fn serve(uri: Uri) -> Response {
    let (kind, text) = match PARTS.iter().find(|(path, _)| *path == uri.path()) {
        Some((path, text)) if path.ends_with(".js") => ("text/javascript; charset=utf-8", *text),
        Some((path, text)) if path.ends_with(".css") => ("text/css; charset=utf-8", *text),
        Some((_, text)) => ("image/svg+xml", *text),
        None if uri.path() == "/" => ("text/html; charset=utf-8", PAGE),
        None => return (StatusCode::NOT_FOUND, "there is no such page\n").into_response(),
    };
    ([(header::CONTENT_TYPE, kind)], text).into_response()
}
