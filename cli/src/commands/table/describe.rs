//! `mneme table describe`.

use mneme_admin::reports::Description;

use crate::commands::Session;

/// Runs the command.
///
/// # Errors
/// The table does not exist, access is denied, or the cluster is unreachable.
pub fn run(name: &str, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(name)?;
    let description = Description::of(&client, &table)?;
    client.close();
    session.output.print(&description, || description.text())?;
    Ok(())
}
