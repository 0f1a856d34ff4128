//! The catalogue of a cluster in one process: one, three or five members.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use mneme_meta::log_store::database::{CatalogueStore, StoreOpenError};
use mneme_meta::{Catalogue, CatalogueOpenError, CatalogueOptions, Clock};
use mneme_net::{CertError, HostPort, Identity, LinkOptions};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::limits::MEMBERS_WAIT;

/// The running members with their numbers. The first one listens at the cluster's address.
#[derive(Debug)]
pub struct Members(Vec<(u64, Catalogue)>);

/// The name of a member in directories, certificates and output.
fn name(id: u64) -> String {
    match id {
        1 => "catalogue".into(),
        _ => format!("catalogue-{id}"),
    }
}

/// Parses a member's name, such as `catalogue-2`, into its number.
pub(crate) fn number(name: &str) -> Option<u64> {
    match name.strip_prefix("catalogue")? {
        "" => Some(1),
        rest => rest.strip_prefix('-')?.parse().ok(),
    }
}

/// The numbers of the members to start in `dir`. Members that have data are always included,
/// because they are voters. New members get higher numbers, because member 1 without data would
/// found a new group.
fn numbers(dir: &Path, asked: Option<u32>) -> anyhow::Result<Vec<u64>> {
    let named = || dir.display().to_string();
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(named)? {
        let entry = entry.with_context(named)?.file_name();
        let number = entry.to_str().and_then(number);
        numbers.extend(number.filter(|id| CatalogueStore::exists(&data(dir, *id))));
    }
    numbers.sort_unstable();
    let found = numbers.len();
    let asked = asked.map(|asked| asked as usize);
    if asked.is_some_and(|asked| asked < found) {
        bail!(
            "{} holds {found} catalogue members: start without --members, and then remove members \
             with `mneme meta remove ID`",
            dir.display()
        );
    }
    let next = numbers.last().map_or(1, |last| last + 1);
    numbers.extend((next..).take(asked.unwrap_or(1).saturating_sub(found)));
    Ok(numbers)
}

impl Members {
    /// Starts the members of `dir`, and returns when all belong to one group. The first listens at
    /// `listen` and serves HTTP at `http`. The others take free ports on the same addresses.
    ///
    /// # Errors
    /// `dir` holds more members than `asked`, a member cannot start, or no leader is elected in
    /// time. Members that had started are stopped again.
    pub async fn start(
        dir: &Path,
        asked: Option<u32>,
        listen: SocketAddr,
        http: Option<SocketAddr>,
        identity: impl Fn(&str) -> Result<Identity, CertError>,
    ) -> anyhow::Result<Self> {
        loop {
            let mut members = Self(Vec::new());
            let numbers = numbers(dir, asked)?;
            let started = async {
                for id in &numbers {
                    let identity = identity(&name(*id))?;
                    members.add(dir, *id, listen, http, identity).await?;
                }
                members.until_ready(dir).await
            };
            let Err(error) = started.await else {
                return Ok(members);
            };
            let removed = members.0.iter().any(|(_, member)| member.was_removed());
            members.shutdown().await;
            match error.downcast_ref() {
                Some(CatalogueOpenError::Store(StoreOpenError::Removed { member, .. })) => {
                    tracing::info!(%member, "deleting the data of a removed member");
                    let data = data(dir, *member);
                    std::fs::remove_dir_all(&data).with_context(|| data.display().to_string())?;
                }
                // A member has just learned of its removal and stored it. The next round deletes
                // its data.
                _ if removed => {}
                _ => return Err(error),
            }
        }
    }

    /// Starts one member. A member without data joins the running ones, except member 1, which
    /// founds the group.
    async fn add(
        &mut self,
        dir: &Path,
        id: u64,
        listen: SocketAddr,
        http: Option<SocketAddr>,
        identity: Identity,
    ) -> anyhow::Result<()> {
        let own_port = |addr: SocketAddr| {
            if self.0.is_empty() {
                addr
            } else {
                SocketAddr::new(addr.ip(), 0)
            }
        };
        let options = CatalogueOptions {
            id,
            listen: own_port(listen),
            advertise: None,
            data: data(dir, id),
            identity,
            init: id == 1,
            join: self.addresses().into_iter().take(1).collect(),
            links: LinkOptions::default(),
            http: http.map(own_port),
            clock: Clock::boot(),
        };
        self.0.push((id, Catalogue::start(options).await?));
        Ok(())
    }

    /// Waits until all members belong to one Raft group.
    async fn until_ready(&self, dir: &Path) -> anyhow::Result<()> {
        // Introduce the members directly: their ports may have changed, and there is no leader to
        // ask.
        for (id, member) in &self.0 {
            let others = self.0.iter().filter(|(other, _)| other != id);
            others.for_each(|(_, other)| member.meet(other));
        }
        for (_, member) in &self.0 {
            let Ok(ready) = timeout(MEMBERS_WAIT, member.ready()).await else {
                bail!(
                    "the catalogue in {} elected no leader within {} s: more than half of its \
                     members must have their data there, and {} do",
                    dir.display(),
                    MEMBERS_WAIT.as_secs(),
                    self.0.len()
                );
            };
            ready?;
        }
        Ok(())
    }

    /// The members' addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<HostPort> {
        let addresses = self.0.iter().map(|(_, m)| m.local_addr().into());
        addresses.collect()
    }

    /// The name and HTTP address of each member.
    pub fn http(&self) -> impl Iterator<Item = (String, SocketAddr)> {
        let members = self.0.iter();
        members.filter_map(|(id, member)| Some((name(*id), member.http_addr()?)))
    }

    /// Waits until a member stops by itself, and returns which one and why. A member that stops
    /// because it was removed is not a failure.
    pub async fn failed(&self) -> String {
        let mut members = JoinSet::new();
        for (at, (_, member)) in self.0.iter().enumerate() {
            let failed = member.failed();
            members.spawn(async move { (at, failed.await) });
        }
        while let Some(ended) = members.join_next().await {
            match ended {
                Ok((at, why)) if self.0[at].1.was_removed() => tracing::warn!("{why}"),
                Ok((at, why)) => return format!("the {} stopped: {why}", name(self.0[at].0)),
                Err(error) => return error.to_string(),
            }
        }
        std::future::pending().await
    }

    /// Shuts all members down concurrently.
    pub async fn shutdown(self) {
        let mut closing = JoinSet::new();
        for (_, member) in self.0 {
            closing.spawn(member.shutdown());
        }
        closing.join_all().await;
    }
}

fn data(dir: &Path, id: u64) -> PathBuf {
    dir.join(name(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_data_are_not_left_out() {
        let dir = tempfile::tempdir().expect("a folder");
        let numbers = |asked| numbers(dir.path(), asked);
        assert_eq!(numbers(None).expect("one"), [1]);
        assert_eq!(numbers(Some(3)).expect("three"), [1, 2, 3]);
        // Member 1 was removed, and a start was interrupted before it wrote any data.
        for id in [2, 3] {
            drop(CatalogueStore::open(&data(dir.path(), id), id).expect("made"));
        }
        std::fs::create_dir(data(dir.path(), 4)).expect("made");
        assert_eq!(numbers(None).expect("two"), [2, 3]);
        assert_eq!(numbers(Some(3)).expect("a new one"), [2, 3, 4]);
        let error = numbers(Some(1)).expect_err("fewer").to_string();
        assert!(error.contains("holds 2 catalogue members"), "{error}");
    }
}
