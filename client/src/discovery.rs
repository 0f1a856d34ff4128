//! Locates the files that mneme keeps for a user, among them the record of the last `mneme dev`.
//!
//! The command line writes that record. It and [`crate::ClientConfig::discover`] read it
//! through this module, so both find the same cluster.

use std::path::PathBuf;

/// Returns `$variable/mneme` for an XDG variable, or else `$HOME/<under_home>/mneme`. Relative
/// paths in these variables are ignored, as the XDG specification asks.
#[must_use]
pub fn user_dir(variable: &str, under_home: &str) -> Option<PathBuf> {
    let absolute = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let base = absolute(variable).or_else(|| Some(absolute("HOME")?.join(under_home)))?;
    Some(base.join("mneme"))
}

/// The file in which `mneme dev` records the path of its `client.toml`, as one line.
#[must_use]
pub fn last_dev_record() -> Option<PathBuf> {
    Some(user_dir("XDG_STATE_HOME", ".local/state")?.join("last-dev"))
}

/// The `client.toml` of the user's last `mneme dev`, if one has run.
#[must_use]
pub fn last_dev() -> Option<PathBuf> {
    let text = std::fs::read_to_string(last_dev_record()?).ok()?;
    Some(PathBuf::from(text.trim_end_matches('\n')))
}
