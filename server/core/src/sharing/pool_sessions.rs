//! Sessions of clients on other hosts that read a shared pool. Their requests come over QUIC, whose
//! connections may be replaced at any time. A session therefore belongs to a principal, not to a
//! link, and lasts while it is used. The caller supplies time and randomness; there is no I/O.

use mneme_host::random::HashMap;
use mneme_net::Principal;
use mneme_proto::refusal::Refusal;

use crate::limits::{LOCAL_SESSION_IDLE, POOL_SESSIONS_MAX, check_limit};
use crate::sharing::client_leases::SessionNumber;

/// By principal, when each session was last used.
#[derive(Debug, Default)]
pub(super) struct PoolSessions(HashMap<Principal, HashMap<SessionNumber, u64>>);

impl PoolSessions {
    /// Opens a session. Its number comes from the random `drawn`, so that sessions of an earlier
    /// process are unknown to this one (I-7). A principal may not hold more sessions than remain
    /// free for others (I-13).
    pub(super) fn open(
        &mut self,
        peer: &Principal,
        drawn: u64,
        now_ms: u64,
    ) -> Result<SessionNumber, Refusal> {
        let left = POOL_SESSIONS_MAX - self.0.values().map(HashMap::len).sum::<usize>();
        let own = self.0.entry(peer.clone()).or_default();
        let what = "sessions of one principal on shared pools";
        check_limit(what, 1, own.len() as u64, left as u64)?;
        // The top bit separates these numbers from the sequential ones of local sessions.
        let session = SessionNumber(drawn | 1 << 63);
        own.insert(session, now_ms);
        Ok(session)
    }

    /// Looks up a session of this principal, and marks it as used.
    pub(super) fn resume(
        &mut self,
        peer: &Principal,
        session: u64,
        now_ms: u64,
    ) -> Result<SessionNumber, Refusal> {
        let session = SessionNumber(session);
        let used_ms = self.0.get_mut(peer).and_then(|own| own.get_mut(&session));
        let why = "the node does not know this session: open a new one";
        *used_ms.ok_or_else(|| Refusal::mode("reading a shared pool", why))? = now_ms;
        Ok(session)
    }

    /// Removes and returns the sessions that have been idle so long that their leases have expired.
    pub(super) fn forget_idle(&mut self, now_ms: u64) -> Vec<SessionNumber> {
        let before_ms = now_ms.saturating_sub(LOCAL_SESSION_IDLE.as_millis() as u64);
        let mut ended = Vec::new();
        self.0.retain(|_, own| {
            let idle = own.extract_if(|_, used_ms| *used_ms < before_ms);
            ended.extend(idle.map(|(session, _)| session));
            !own.is_empty()
        });
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::principal;

    /// I-12, I-13: sessions are bounded for each principal, private to it, and expire when idle.
    #[test]
    fn a_session_belongs_to_its_principal_and_expires_when_idle() {
        let [red, blue] = ["red", "blue"].map(principal);
        let mut sessions = PoolSessions::default();
        let opened: Vec<_> = (1..)
            .map_while(|drawn| sessions.open(&red, drawn, 0).ok())
            .collect();
        assert_eq!(opened.len(), POOL_SESSIONS_MAX / 2);
        let used = sessions.open(&blue, 0, 0).unwrap();
        assert!(sessions.resume(&red, used.0, 0).is_err());
        assert_eq!(sessions.resume(&blue, used.0, 20_000), Ok(used));
        assert_eq!(sessions.forget_idle(40_000).len(), opened.len());
        assert!(sessions.resume(&red, opened[0].0, 40_000).is_err());
        assert_eq!(sessions.resume(&blue, used.0, 40_000), Ok(used));
    }
}
