//! The progress bar of the commands that move rows.

use std::io::IsTerminal;
use std::ops::ControlFlow;

use indicatif::{ProgressBar, ProgressStyle};
use mneme_admin::Progress;
use mneme_client::blocking::Client;

use super::Session;
use crate::interrupt::Interrupt;

/// Calls `work` with a function that shows its progress, and stops it after SIGINT or SIGTERM.
pub fn interruptible<T, E: Into<anyhow::Error>>(
    session: &Session,
    work: impl FnOnce(&mut dyn FnMut(Progress) -> ControlFlow<()>) -> Result<T, E>,
) -> anyhow::Result<T> {
    interruptible_by(&Interrupt::default(), session, work)
}

/// As [`interruptible`], with a new client whose waiting calls the signal cancels too.
pub fn with_interruptible_client<T, E: Into<anyhow::Error>>(
    session: &Session,
    work: impl FnOnce(&Client, &mut dyn FnMut(Progress) -> ControlFlow<()>) -> Result<T, E>,
) -> anyhow::Result<T> {
    let interrupt = Interrupt::default();
    let mut settings = session.client_settings()?;
    settings.config.shared_interrupt = Some(interrupt.of_waiting_call());
    let client = Client::connect_with_settings(settings)?;
    let done = interruptible_by(&interrupt, session, |show| work(&client, show))?;
    client.close();
    Ok(done)
}

/// As [`interruptible`], with an interrupt that the client has too.
pub fn interruptible_by<T, E: Into<anyhow::Error>>(
    interrupt: &Interrupt,
    session: &Session,
    work: impl FnOnce(&mut dyn FnMut(Progress) -> ControlFlow<()>) -> Result<T, E>,
) -> anyhow::Result<T> {
    interrupt.watch()?;
    let done = with_progress(session, |show| {
        work(&mut |progress| {
            show(progress);
            if interrupt.is_set() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })
    });
    done.map_err(Into::into)
}

/// Calls `work` with a function that shows its progress.
pub fn with_progress<T>(session: &Session, work: impl FnOnce(&mut dyn FnMut(Progress)) -> T) -> T {
    let bar = progress_bar(session, "{bar:40} {human_pos}/{human_len} rows {per_sec}");
    let done = work(&mut |progress| {
        bar.set_length(progress.total_rows);
        bar.set_position(progress.done_rows);
    });
    bar.finish_and_clear();
    done
}

/// A progress bar on stderr. It is hidden with `--json`, or if stderr is not a terminal.
pub fn progress_bar(session: &Session, template: &str) -> ProgressBar {
    if session.json || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template).expect("the templates are valid constants");
    ProgressBar::new(0).with_style(style)
}
