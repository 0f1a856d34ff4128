//! `mneme status`.

use mneme_admin::reports::Status;

use super::Session;

/// Runs the command.
///
/// # Errors
/// No cluster is configured, or the catalogue is unreachable.
pub fn run(session: &Session) -> anyhow::Result<()> {
    let status = session.with_client(Status::of)?;
    session.print(&status, || status.text())
}
