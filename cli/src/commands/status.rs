//! `mneme status`.

use mneme_admin::reports::Status;

use super::Session;

/// Runs the command.
///
/// # Errors
/// No cluster is configured, or the catalogue is unreachable.
pub fn run(session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let status = Status::of(&client)?;
    client.close();
    session.output.print(&status, || status.text())?;
    Ok(())
}
