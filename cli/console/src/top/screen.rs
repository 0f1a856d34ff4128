//! Draws an overview: a summary, the problems, the recent row rate, and one list. All text from the
//! cluster passes through [`plain`], so that it cannot inject terminal escape sequences.

use mneme_admin::reports::{CacheLine, Rates};
use mneme_admin::text::{bytes, count, of, plain, rate};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Row, Sparkline, Table, Wrap};

use crate::state::{self, Chart, Overview, Severity};

/// The lists that the user can switch between, each named after what its lines show.
pub(super) const LISTS: [&str; 6] = ["table", "node", "path", "tenant", "cache", "client"];

/// What the lines can be sorted by.
pub(super) const ORDERS: [&str; 4] = ["rows/s", "p99", "memory", "name"];

/// The width of a column of figures.
const FIGURE_WIDTH: u16 = 9;

/// The columns by priority: a narrow screen drops the last ones. Each is an index into
/// [`Rates::HEADER`] or [`CacheLine::HEADER`], and 7 is the memory column.
const FIGURES_BY_USE: [usize; 8] = [0, 1, 4, 6, 7, 3, 5, 2];

/// What the user has chosen.
#[derive(Debug, Default)]
pub(super) struct Screen {
    pub(super) list: usize,
    pub(super) order: usize,
    /// The first line that is shown.
    pub(super) first: usize,
    /// The lines that fitted at the last drawing.
    pub(super) page_lines: usize,
}

/// A line of any list.
struct Entry<'a> {
    name: &'a str,
    state: String,
    is_troubled: bool,
    bytes: Option<u64>,
    rates: Rates,
    /// Set for a cache, whose figures are shown in place of the rates.
    cache: Option<&'a CacheLine>,
}

fn table_entry(table: &state::Table) -> Entry<'_> {
    Entry {
        name: &table.label,
        state: match (table.unavailable_shards, table.under_replicated_shards) {
            (1.., _) => "unavailable".into(),
            _ if table.restoring => "restoring".into(),
            _ if table.versions.damaged_shards.is_some() => "damaged".into(),
            (_, 1..) => "lacks copies".into(),
            _ if table.versions.staged_text().is_some() => "staged".into(),
            _ if table.cache.is_some() => "cache".into(),
            _ => table.state.word().into(),
        },
        is_troubled: table.is_troubled(),
        bytes: (!table.on_disk).then_some(table.bytes),
        rates: table.rates,
        cache: None,
    }
}

fn cache_entry(table: &state::Table) -> Option<Entry<'_>> {
    let cache = table.cache.as_ref()?;
    Some(Entry {
        state: match cache.unreached.len() {
            0 => String::new(),
            nodes => format!("{nodes} unreached"),
        },
        bytes: Some(cache.bytes),
        cache: Some(cache),
        ..table_entry(table)
    })
}

fn entries(overview: &Overview, list: usize) -> Vec<Entry<'_>> {
    let entry = |name, state, is_troubled, bytes, rates| Entry {
        name,
        state,
        is_troubled,
        bytes,
        rates,
        cache: None,
    };
    match LISTS[list] {
        "table" => overview.tables.iter().map(table_entry).collect(),
        "cache" => overview.tables.iter().filter_map(cache_entry).collect(),
        "node" => Vec::from_iter(overview.nodes.iter().map(|n| {
            let state = n.state.to_owned();
            let used = Some(n.used_bytes);
            entry(n.name.as_str(), state, n.state != "alive", used, n.rates)
        })),
        "client" => Vec::from_iter(
            (overview.traffic.clients.iter())
                .map(|c| entry(&c.name, c.uses(), false, None, c.rates)),
        ),
        "path" => Vec::from_iter(
            (overview.paths.iter()).map(|p| entry(&p.name, String::new(), false, None, p.rates)),
        ),
        _ => Vec::from_iter(overview.tenants.iter().map(|t| {
            let tables = of(t.tables as u64, "table");
            entry(&t.name, tables, false, Some(t.bytes), t.rates)
        })),
    }
}

fn summary(now: &Overview) -> Vec<Line<'static>> {
    if now.time_ms == 0 {
        return vec!["mneme top: asking the cluster".into()];
    }
    let alive = now.nodes.iter().filter(|n| n.state == "alive").count();
    let used = bytes(now.tiers.iter().map(|tier| tier.used_bytes).sum());
    let limit = bytes(now.tiers.iter().map(|tier| tier.limit_bytes).sum());
    let nodes = now.nodes.len();
    let tables = of(now.totals.tables as u64, "table");
    let [pulled, pushed, moved, _, pull_p99, _, push_p99] = now.rates.cells();
    let mut lines = vec![
        Line::from(vec![
            "mneme".bold(),
            format!("  {alive} of {nodes} nodes alive, {tables}, {used} of {limit}  ").into(),
            plain(&now.viewer.principal).into_owned().dim(),
        ]),
        Line::from(format!(
            "pulled {pulled}/s (p99 {pull_p99})  pushed {pushed}/s (p99 {push_p99})  {moved}/s"
        )),
    ];
    if !now.moves.is_empty() {
        let shards = now.moves.iter().map(|group| u64::from(group.shards_left));
        let left = bytes(now.moves.iter().map(|group| group.bytes_left).sum());
        let shards = of(shards.sum(), "shard");
        let speed = bytes(now.copied_bytes_per_s);
        lines.push(format!("moves: {shards} and {left} left, at {speed}/s").into());
    }
    if !now.unanswered.is_empty() {
        let nodes = of(now.unanswered.len() as u64, "node");
        let note = format!("the rates exclude {nodes} that did not answer");
        lines.push(note.dim().into());
    }
    lines
}

fn problems(now: &Overview) -> Vec<Line<'static>> {
    let line = |problem: &state::Problem| {
        let color = match problem.severity {
            Severity::Critical => Color::Red,
            Severity::Warning => Color::Yellow,
        };
        let what = plain(&problem.what).into_owned().fg(color).bold();
        let remedy = plain(&problem.remedy).into_owned();
        Line::from(vec![what, " ".into(), remedy.into()])
    };
    if now.problems.is_empty() && now.time_ms != 0 {
        vec!["Nothing is wrong.".green().into()]
    } else {
        now.problems.iter().map(line).collect()
    }
}

fn draw_history(frame: &mut Frame<'_>, area: Rect, history: &Chart) {
    let [title, bars] = Layout::vertical([Constraint::Length(1), Constraint::Fill(1)]).areas(area);
    let points = history.series.iter().flat_map(|(_, points)| points);
    let rows: Vec<u64> = points.map(|(_, v)| (v[0] + v[1]) as u64).collect();
    let rows = &rows[rows.len().saturating_sub(bars.width.into())..];
    let peak = rate(rows.iter().copied().max().unwrap_or(0) as f64);
    let text = format!("rows/s of the last {} s, at most {peak}", rows.len());
    frame.render_widget(Line::from(text.dim()), title);
    frame.render_widget(Sparkline::default().data(rows).cyan(), bars);
}

impl Screen {
    pub(super) fn draw(&mut self, frame: &mut Frame<'_>, now: &Overview, history: &Chart) {
        let area = frame.area();
        let summary = summary(now);
        let problems = problems(now);
        // Wrapping at words leaves some columns of each line empty.
        let columns = usize::from(area.width.saturating_sub(8).max(1));
        let wrapped: usize = problems.iter().map(|l| l.width().div_ceil(columns)).sum();
        let heights = [
            Constraint::Length(summary.len() as u16),
            Constraint::Length((wrapped as u16).min(area.height / 3)),
            Constraint::Length(if area.height >= 24 { 4 } else { 0 }),
            Constraint::Length(1),
            Constraint::Fill(1),
            Constraint::Length(1),
        ];
        let [head, wrong, chart, tabs, list, keys] = Layout::vertical(heights).areas(area);
        frame.render_widget(Paragraph::new(summary), head);
        frame.render_widget(Paragraph::new(problems).wrap(Wrap { trim: true }), wrong);
        draw_history(frame, chart, history);
        let tab = |(at, name): (usize, &&str)| match Span::from(format!(" {} {name}s ", at + 1)) {
            tab if at == self.list => tab.reversed(),
            tab => tab,
        };
        frame.render_widget(Line::from_iter(LISTS.iter().enumerate().map(tab)), tabs);
        let lines = count(self.draw_list(frame, list, now) as u64);
        let order = ORDERS[self.order];
        let help = format!("q quit  tab next list  s sort (by {order})  up, down scroll ({lines})");
        frame.render_widget(Line::from(help.dim()), keys);
    }

    /// Draws the visible part of the selected list, and returns the length of the whole list.
    fn draw_list(&mut self, frame: &mut Frame<'_>, area: Rect, now: &Overview) -> usize {
        let mut entries = entries(now, self.list);
        let weight = |Entry { rates, bytes, .. }: &Entry<'_>| match ORDERS[self.order] {
            "rows/s" => rates.rows_per_s(),
            "p99" => (rates.pull_p99_us.unwrap_or(0.0)).max(rates.push_p99_us.unwrap_or(0.0)),
            "memory" => bytes.unwrap_or(0) as f64,
            _ => 0.0,
        };
        entries.sort_by(|a, b| weight(b).total_cmp(&weight(a)).then(a.name.cmp(b.name)));
        self.page_lines = area.height.saturating_sub(1).into();
        self.first = (self.first).min(entries.len().saturating_sub(self.page_lines));
        let fitting = usize::from(area.width.saturating_sub(28) / (FIGURE_WIDTH + 1));
        // The client list shows only the row rates, to leave space for tables and nodes.
        let (fitting, state_width) = match LISTS[self.list] {
            "client" => (fitting.min(2), Constraint::Fill(3)),
            _ => (fitting, Constraint::Length(12)),
        };
        let mut shown: Vec<_> = FIGURES_BY_USE.into_iter().take(fitting.max(1)).collect();
        shown.sort_unstable();
        let row = |name: &str, state: &str, figures: Vec<String>| {
            let texts = [name, state].map(|text| Line::from(plain(text).into_owned()));
            let figures = shown.iter().map(|at| Line::from(figures[*at].clone()));
            Row::new(texts.into_iter().chain(figures.map(Line::right_aligned)))
        };
        let line = |entry: &Entry<'_>| {
            let memory = entry.bytes.map_or_else(String::new, bytes);
            let cells = entry
                .cache
                .map_or_else(|| entry.rates.cells(), CacheLine::cells);
            let figures = cells.into_iter().chain([memory]).collect();
            let row = row(entry.name, &entry.state, figures);
            if entry.is_troubled { row.red() } else { row }
        };
        let titles = match LISTS[self.list] {
            "cache" => CacheLine::HEADER,
            _ => Rates::HEADER,
        };
        let titles = titles.into_iter().chain(["memory"]);
        let header = row(LISTS[self.list], "", titles.map(String::from).collect()).bold();
        let widths = [Constraint::Fill(1), state_width].into_iter();
        let widths = widths.chain(shown.iter().map(|_| Constraint::Length(FIGURE_WIDTH)));
        let lines = entries.iter().skip(self.first).take(self.page_lines);
        frame.render_widget(Table::new(lines.map(line), widths).header(header), area);
        entries.len()
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::state::{Grouping, History};

    /// A terminal may have any size, and an error may hold any text.
    #[test]
    fn escape_sequences_are_never_drawn_at_any_terminal_size() {
        let overview = Overview::default().unanswered("\x1b[2Jgone", 1);
        let history = History::default().chart(Grouping::Total);
        for (width, height, list) in [(1, 1, 0), (20, 5, 1), (80, 24, 2), (200, 60, 3)] {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            let mut screen = Screen {
                list,
                first: usize::MAX,
                ..Screen::default()
            };
            let drawn = terminal.draw(|frame| screen.draw(frame, &overview, &history));
            let cells = drawn.unwrap().buffer.content().iter();
            let text: String = cells.map(|cell| cell.symbol()).collect();
            assert!(!text.contains('\x1b'));
            assert_eq!(text.contains(r"\u{1b}[2Jgone"), width >= 80, "{text}");
        }
    }
}
