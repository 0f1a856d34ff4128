//! Why a command fails, and whether its client should send it again.

use mneme_client::{CatalogueError, ClientError, NodeFault, Refusal};

#[derive(Debug, Clone)]
pub(crate) struct Failure {
    /// Whether the same command may succeed later, without a change by its user.
    pub(crate) is_transient: bool,
    pub(crate) line: String,
}

impl From<String> for Failure {
    fn from(line: String) -> Self {
        let is_transient = false;
        Self { is_transient, line }
    }
}

impl From<&ClientError> for Failure {
    fn from(error: &ClientError) -> Self {
        let is_transient = is_transient(error);
        let line = error.to_string();
        Self { is_transient, line }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        (&error).into()
    }
}

fn is_transient(error: &ClientError) -> bool {
    let may_pass = |refusal: &Refusal| {
        refusal.is_transient()
            || matches!(
                refusal,
                Refusal::NotServed { .. }
                    | Refusal::WrongEpoch { .. }
                    | Refusal::GenerationGone { .. }
                    | Refusal::UnknownSession { .. }
                    | Refusal::Conflict { .. }
            )
    };
    match error {
        ClientError::Refused(refusal) => may_pass(refusal),
        ClientError::Unavailable(all) => all.faults.iter().all(|fault| match &fault.why {
            NodeFault::Refused(refusal) => may_pass(refusal),
            other => !matches!(other, NodeFault::Rejected(_) | NodeFault::NoPath { .. }),
        }),
        ClientError::InDoubt(push) | ClientError::PartlyRefused(push) => {
            push.refusals().all(may_pass)
        }
        ClientError::Catalogue(error) => matches!(error, CatalogueError::Unreachable { .. }),
        ClientError::Overloaded { .. } => true,
        _ => false,
    }
}

/// Whether a table is missing. A client without a grant is not told whether it exists.
pub(crate) const fn is_missing(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Refused(Refusal::UnknownTable { .. } | Refusal::NotPermitted { .. })
    )
}
