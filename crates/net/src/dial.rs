//! Dialing by `host:port`: tries each address that the name resolves to, in order.

use std::time::Instant;

use mneme_host::clock;
use tokio::time::timeout_at;

use crate::addr::HostPort;
use crate::endpoint::Endpoint;
use crate::error::NetError;
use crate::link::Link;
use crate::tls::Expected;

impl Endpoint {
    /// Dials `target`, trying each of its addresses until one answers. The remaining time is
    /// divided among the remaining addresses, so that a silent one does not use it all.
    ///
    /// # Errors
    /// [`NetError::Resolve`], or the error of the last address (see [`Endpoint::connect`]).
    pub async fn connect_host(
        &self,
        target: &HostPort,
        expect: impl Into<Expected>,
        deadline: Instant,
    ) -> Result<Link, NetError> {
        let expect = expect.into();
        let resolve = |why: String| NetError::Resolve {
            target: target.to_string(),
            why,
        };
        let found = timeout_at(deadline.into(), target.resolve()).await;
        let addresses = found
            .map_err(|_| resolve("no answer before the deadline".into()))?
            .map_err(|error| resolve(error.to_string()))?;
        let mut last = resolve("the name has no address".into());
        for (tried, &addr) in addresses.iter().enumerate() {
            let left = deadline.saturating_duration_since(clock::now());
            let share = left / (addresses.len() - tried) as u32;
            match self
                .connect(addr, expect.clone(), clock::now() + share)
                .await
            {
                Ok(link) => return Ok(link),
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}
