//! Formatting for people: aligned columns, counts, sizes, and text that is safe on a terminal.

use std::borrow::Cow;

use comfy_table::{Table, presets};
use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
pub use mneme_proto::readable::bytes;
use mneme_proto::tenant::{full_name, listed_name, split_name};

/// Escapes line breaks and terminal control characters. Use it for text from other parties, such as
/// names of tensors, files and domains, or refusals.
#[must_use]
pub fn plain(text: &str) -> Cow<'_, str> {
    // Besides control characters, escape Unicode line separators and bidirectional overrides.
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_control(c) {
            shown.extend(c.escape_default())
        } else {
            shown.push(c)
        }
    }
    Cow::Owned(shown)
}

/// Formats aligned columns under a header, without borders.
#[must_use]
pub fn columns(
    header: &[&str],
    rows: impl IntoIterator<Item = impl IntoIterator<Item = String>>,
) -> String {
    let mut table = Table::new();
    table.set_header(header.iter().copied());
    for row in rows {
        let cells = row.into_iter().map(|cell| plain(&cell).into_owned());
        table.add_row(cells);
    }
    render(table)
}

/// `name  value` lines.
#[must_use]
pub fn fields<'a>(fields: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let mut table = Table::new();
    for (name, value) in fields {
        table.add_row([name, &plain(&value)]);
    }
    render(table)
}

/// Lays a table out without lines, and with two spaces between its columns.
fn render(mut table: Table) -> String {
    table.load_style(presets::NOTHING);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    joined(table.lines().map(|line| line.trim_end().to_owned()), "\n")
}

/// The items as text, with a separator between them.
pub fn joined(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(separator)
}

/// The items as text, with commas between them. A long list is cut short with "and N more".
pub fn listed(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    mneme_files::listed(texts.iter().map(String::as_str))
}

/// A value as text, or `none`.
pub(crate) fn or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "none".into(), |value| value.to_string())
}

/// One line for each warning, to be appended to a report's text.
#[must_use]
pub fn warning_lines(warnings: &[String]) -> String {
    String::from_iter(warnings.iter().map(|why| format!("\nwarning: {why}")))
}

/// Formats a table name as `TENANT/TABLE`, the form for suggested commands.
#[must_use]
pub fn in_full(client: &Client, name: &str) -> String {
    full_name(name, &client.config().tenant)
}

/// Formats a table name as lists and reports show it to this client.
#[must_use]
pub fn as_listed(client: &Client, name: &str) -> String {
    let own = &client.config().tenant;
    let (tenant, name) = split_name(name, own);
    listed_name(tenant, name, own)
}

/// Returns a suffix that names the tenant for an unknown-table error, whose own text omits it.
#[must_use]
pub fn tenant_note(error: &ClientError, tenant: &str) -> String {
    match error.refusal() {
        Some(
            Refusal::UnknownTable { table }
            | Refusal::NotPermitted {
                has: None, table, ..
            },
        ) if !table.contains('/') => {
            format!(" (in tenant '{tenant}')")
        }
        _ => String::new(),
    }
}

/// Formats a count with its noun: `1 row`, `1,234 rows`.
#[must_use]
pub fn of(number: u64, what: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {what}{plural}", count(number))
}

/// A count with thousands set apart: `1,234,567`.
#[must_use]
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() * 4 / 3 + 1);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats `value` with three significant digits, in the first of `units` that keeps it below a
/// thousand. Each unit is a thousand times the one before.
fn scaled(mut value: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < units.len() {
        value /= 1000.0;
        unit += 1;
    }
    let decimals = match value {
        _ if unit == 0 && (value >= 9.95 || value.fract() == 0.0) => 0,
        ..9.995 => 2,
        ..99.95 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}{}", units[unit])
}

/// Formats a rate compactly, for live displays: `950`, `12.3k`, `4.56M`.
#[must_use]
pub fn rate(per_s: f64) -> String {
    scaled(per_s, &["", "k", "M", "G"])
}

/// A latency: `250 ns`, `12.3 us`, `4.56 ms`.
#[must_use]
pub fn latency(microseconds: f64) -> String {
    scaled(microseconds * 1000.0, &[" ns", " us", " ms", " s"])
}

/// A number for people: the shortest decimal that reads back to the same bits.
#[must_use]
pub fn number(value: f32) -> String {
    let text = special(value).map_or_else(|| format!("{value:?}"), str::to_owned);
    text.strip_suffix(".0").unwrap_or(&text).to_owned()
}

/// The word for a value that JSON has no number for.
#[must_use]
pub fn special(value: f32) -> Option<&'static str> {
    if value.is_nan() {
        Some("NaN")
    } else if value == f32::INFINITY {
        Some("Infinity")
    } else if value == f32::NEG_INFINITY {
        Some("-Infinity")
    } else {
        None
    }
}

/// Formats a list of shard numbers for a message.
#[must_use]
pub fn shards_text(shards: &[u32]) -> String {
    listed(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_sizes_and_counts_are_formatted() {
        let rates = [0.0, 0.5, 950.2, 999.7, 12_340.0, 4.56e6].map(rate);
        assert_eq!(rates, ["0", "0.50", "950", "1.00k", "12.3k", "4.56M"]);
        assert_eq!([0.25, 4560.0].map(latency), ["250 ns", "4.56 ms"]);
        assert_eq!(bytes(17), "17 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(3 << 30), "3.0 GiB");
        assert_eq!(bytes(u64::MAX), "17179869184.0 GiB");
        for (number, text) in [
            (0, "0"),
            (999, "999"),
            (1000, "1,000"),
            (1_234_567, "1,234,567"),
        ] {
            assert_eq!(count(number), text);
        }
    }

    /// A name cannot move the cursor, clear the screen or forge a line.
    #[test]
    fn control_characters_in_names_are_escaped() {
        assert_eq!(plain("größe 7"), "größe 7");
        assert_eq!(
            plain("a\x1b[2J\r\nb\u{9b}1m\u{202e}c"),
            "a\\u{1b}[2J\\r\\nb\\u{9b}1m\\u{202e}c"
        );
        let text = columns(&["name"], [["x\ny\x07".to_owned()]]);
        assert_eq!(text, "name\nx\\ny\\u{7}");
    }

    #[test]
    fn columns_line_up() {
        let text = columns(
            &["name", "rows"],
            [["a", "1"], ["longer", "22"]].map(|r| r.map(str::to_owned)),
        );
        assert_eq!(text, "name    rows\na       1\nlonger  22");
    }
}
