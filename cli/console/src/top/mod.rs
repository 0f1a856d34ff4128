//! `mneme top`: the overview in a terminal. This file has the keys and the loop; `screen` draws.

mod screen;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use mneme_client::ClientSettings;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

use crate::limits::KEY_WAIT;
use crate::monitor::Monitor;
use crate::state::Grouping;
use screen::{LISTS, ORDERS, Screen};

/// Shows the cluster on the terminal until the user presses `q` or `stop` is set. It blocks, and
/// restores the terminal before it returns.
///
/// # Errors
/// The client's certificate cannot be loaded, or there is no terminal.
pub fn top(settings: ClientSettings, stop: &AtomicBool) -> io::Result<()> {
    let monitor = Monitor::start(settings, false)?;
    let shown = ratatui::try_init().and_then(|mut terminal| show(&mut terminal, &monitor.0, stop));
    ratatui::restore();
    shown
}

fn show(terminal: &mut DefaultTerminal, monitor: &Monitor, stop: &AtomicBool) -> io::Result<()> {
    let mut screen = Screen::default();
    let mut drawn_ms = None;
    while !stop.load(Ordering::Relaxed) {
        let overview = monitor.latest();
        if drawn_ms.replace(overview.time_ms) != Some(overview.time_ms) {
            let history = monitor.chart(Grouping::Total);
            terminal.draw(|frame| screen.draw(frame, &overview, &history))?;
        }
        if !event::poll(KEY_WAIT)? {
            continue;
        }
        drawn_ms = None;
        if let Event::Key(key) = event::read()?
            && key.kind != KeyEventKind::Release
        {
            match key.code {
                KeyCode::Char('q') | KeyCode::Esc => break,
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => break,
                code => press(&mut screen, code),
            }
        }
    }
    Ok(())
}

fn press(screen: &mut Screen, key: KeyCode) {
    let list = screen.list;
    let first = screen.first;
    let page = screen.page_lines;
    match key {
        KeyCode::Tab | KeyCode::Right => screen.list = (list + 1) % LISTS.len(),
        KeyCode::BackTab | KeyCode::Left => screen.list = (list + LISTS.len() - 1) % LISTS.len(),
        KeyCode::Char(digit @ '1'..='6') => screen.list = digit as usize - '1' as usize,
        KeyCode::Char('s') => screen.order = (screen.order + 1) % ORDERS.len(),
        KeyCode::Down | KeyCode::Char('j') => screen.first = first.saturating_add(1),
        KeyCode::Up | KeyCode::Char('k') => screen.first = first.saturating_sub(1),
        KeyCode::PageDown => screen.first = first.saturating_add(page),
        KeyCode::PageUp => screen.first = first.saturating_sub(page),
        KeyCode::Home => screen.first = 0,
        KeyCode::End => screen.first = usize::MAX,
        _ => {}
    }
    if screen.list != list {
        screen.first = 0;
    }
}
