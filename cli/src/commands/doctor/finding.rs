//! What a check found. A warning always has a remedy.

use mneme_client::RdmaPortTest;
use serde::Serialize;

/// The result of checking one setting or device.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// The name by which scripts select it.
    pub(super) check: &'static str,
    status: &'static str,
    summary: String,
    details: Vec<String>,
    pub(super) remedy: Option<String>,
    /// What a test of a port has measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) measured: Option<RdmaPortTest>,
}

impl Finding {
    /// Something that needs no action.
    pub(super) fn ok(check: &'static str, summary: impl Into<String>) -> Self {
        Self {
            check,
            status: "ok",
            summary: summary.into(),
            details: Vec::new(),
            remedy: None,
            measured: None,
        }
    }

    /// The warning of a check that cannot read `path`, as happens in some containers.
    pub(super) fn unreadable(check: &'static str, path: &str) -> Self {
        let remedy = "run `mneme doctor` on the host itself, with /proc and /sys mounted";
        Self::ok(check, "unknown").warn(format!("{path} cannot be read"), remedy)
    }

    /// Adds a line below the summary.
    pub(super) fn detail(mut self, line: impl Into<String>) -> Self {
        self.details.push(line.into());
        self
    }

    /// Turns the finding into a warning, with the reason and the remedy.
    pub(super) fn warn(self, why: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            status: "warning",
            remedy: Some(remedy.into()),
            ..self.detail(why)
        }
    }

    /// The finding's lines for the text output, in two columns.
    pub(super) fn lines(&self) -> impl Iterator<Item = (&'static str, String)> {
        let head = (self.status, format!("{}: {}", self.check, self.summary));
        let remedy = self.remedy.iter().map(|remedy| format!("remedy: {remedy}"));
        let below = self.details.iter().cloned().chain(remedy);
        std::iter::once(head).chain(below.map(|line| ("", format!("  {line}"))))
    }
}
