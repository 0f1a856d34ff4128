//! What the commands that wait for views have in common.

use std::time::Instant;

use mneme_admin::limits::MOVES_POLL_INTERVAL;
use mneme_admin::{Views, holders_text, still_held};
use mneme_client::blocking::Client;

use super::Session;
use crate::output::{plain, print_stderr};

/// Names the holders of some views on stderr, if there are any.
pub(super) fn warn(client: &Client, views: &Views, force: bool) -> anyhow::Result<()> {
    let holders = views.holders(client, false)?;
    if !holders.is_empty() {
        let what = if force {
            "these views will be invalid"
        } else {
            "these views keep their rows in memory until they are closed, or ended with --force"
        };
        print_stderr(&format!("{what}: {}", plain(&holders_text(&holders))));
    }
    Ok(())
}

/// Waits until the views are closed, or `--deadline`. With `force` it ends them instead.
pub(super) fn wait(
    client: &Client,
    views: &Views,
    force: bool,
    session: &Session,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let holders = views.holders(client, force)?;
        if holders.is_empty() {
            return Ok(());
        }
        if (session.call_deadline).is_some_and(|most| begun.elapsed() >= most) {
            return Err(still_held(&holders).into());
        }
        std::thread::sleep(MOVES_POLL_INTERVAL);
    }
}
