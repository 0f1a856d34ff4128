//! What the commands that move copies have in common: `--wait`, and their output.

use mneme_admin::limits::MOVES_POLL_INTERVAL;
use mneme_admin::reports::Upkeep;
use mneme_admin::{Awaited, MoveWait, Views};
use mneme_client::MaintenanceStatus;
use mneme_client::blocking::Client;

use super::Session;
use super::progress::progress_bar;

/// Waits for moves, with a progress bar on a terminal. An interrupt ends only the wait.
pub(super) fn wait(client: &Client, awaited: Awaited, session: &Session) -> anyhow::Result<()> {
    wait_forcing(client, awaited, None, session)
}

/// Like [`wait`], and ends the `forced` views as their shards move, to free memory for later moves.
pub(super) fn wait_forcing(
    client: &Client,
    awaited: Awaited,
    forced: Option<&Views>,
    session: &Session,
) -> anyhow::Result<()> {
    let template = "{bar:40} {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";
    let bar = progress_bar(session, template);
    let mut wait = MoveWait::new(awaited);
    let mut most = 0;
    let ended = loop {
        match wait.poll(client) {
            Ok(Some(left)) => {
                most = left.max(most);
                bar.set_length(most);
                bar.set_position(most - left);
                forced
                    .map(|views| views.holders(client, true))
                    .transpose()?;
                std::thread::sleep(MOVES_POLL_INTERVAL);
            }
            ended => break ended,
        }
    };
    bar.finish_and_clear();
    Ok(ended.map(drop)?)
}

/// Prints a line about what was done, and the moves that remain.
pub(super) fn print(
    session: &Session,
    line: &str,
    status: MaintenanceStatus,
) -> anyhow::Result<()> {
    let upkeep = Upkeep::for_tenant(status, &session.tenant()?);
    let text = || format!("{line}\n\n{}", upkeep.moves_text());
    session.print(&upkeep, text)
}
