//! Certificate revocation: admins change the list, nodes fetch it, and the member's own endpoint
//! refuses the certificates on it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mneme_host::clock;
use mneme_net::date::utc;
use mneme_net::{Guard, Role};
use mneme_proto::grantee::Grantee;
use mneme_proto::limits::NAME_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::Revocation;

use crate::limits::REVOCATION_AHEAD_MAX;
use crate::service::answer::{Answer, RequestOrigin, done};
use crate::service::member::Member;
use crate::state::command::Command;
use crate::state_machine::StateView;

/// Refuses a revocation that can match no certificate, or that would cover certificates issued in
/// the future.
fn check(revocation: &Revocation, now: SystemTime) -> Result<(), Refusal> {
    let grantee = Grantee::of(&revocation.name);
    let refuse = |why| Err(Refusal::schema("name", why));
    match grantee {
        Grantee::Name(name) if (1..=NAME_BYTES_MAX).contains(&name.len()) => {}
        Grantee::Name(_) => return refuse(format!("it takes 1 to {NAME_BYTES_MAX} characters")),
        Grantee::Tenant(_) => {
            return refuse(format!(
                "'{grantee}' is not a client's name: give NAME or TENANT/NAME"
            ));
        }
        // The tenant need not exist: the certificates of a dropped one are still valid.
        Grantee::InTenant { .. } => grantee.validate("name")?,
    }
    let is_role = |word: &String| Role::ALL.iter().any(|role| role.word() == word);
    if let Some(word) = revocation.role.as_ref().filter(|word| !is_role(word)) {
        let why = format!("there is no role '{word}'");
        return Err(Refusal::schema("role", why));
    }
    let until = UNIX_EPOCH + Duration::from_millis(revocation.issued_until_ms);
    if until > now + REVOCATION_AHEAD_MAX {
        let why = format!(
            "{} is in the future for the catalogue: are the clocks of both hosts right?",
            utc(until)
        );
        return Err(Refusal::schema("time of revocation", why));
    }
    Ok(())
}

impl Member {
    pub(super) async fn revoke(
        &self,
        origin: &RequestOrigin<'_>,
        revocation: Revocation,
    ) -> Answer {
        let now = clock::wall();
        check(&revocation, now)?;
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let command = Command::Revoke {
            revocation,
            now_ms: since.as_millis() as u64,
        };
        done(self.write(origin.once(command)).await?)
    }

    pub(super) async fn unrevoke(&self, origin: &RequestOrigin<'_>, name: String) -> Answer {
        done(self.write(origin.once(Command::Unrevoke { name })).await?)
    }
}

/// Keeps the revocation list of `guard` equal to the one in the state.
pub(super) async fn enforce(view: StateView, guard: Arc<Guard>) {
    let mut revisions = view.revisions();
    let mut known = None;
    loop {
        revisions.borrow_and_update();
        let new = view.read(|state| {
            let revocations = state.revocations();
            (known != Some(revocations.changed)).then(|| revocations.clone())
        });
        if let Some(new) = new {
            guard.revoke(&new.list);
            known = Some(new.changed);
        }
        if revisions.changed().await.is_err() {
            return;
        }
    }
}
