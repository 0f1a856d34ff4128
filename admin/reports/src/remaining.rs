//! The access that a client or tenant still has after a revocation.
//!
//! The command has had its effect by then. A query that fails is therefore reported as a line of
//! the result, not as an error.

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Level, Refusal, TableId};
use mneme_proto::grantee::Grantee;
use mneme_proto::tenant::split_name;
use serde::Serialize;

use super::access::{AccessEntry, admins_of};
use crate::limits::REMAINING_LISTED_MAX;
use crate::text::{in_full, plain};
use crate::{Views, holders_text};

/// The access that a client or a tenant may still have, with one line per source of access.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
#[non_exhaustive]
pub struct Remaining {
    /// The lines.
    pub lines: Vec<String>,
}

/// Collects the lines about one grantee.
struct Search<'a> {
    client: &'a Client,
    of: Grantee<'a>,
    /// The grantee's intended level. Only access above it is reported.
    level: Option<Level>,
    lines: Vec<String>,
}

impl Remaining {
    /// Lists what still gives `principal` more than `level` on a table after [`Client::grant`].
    #[must_use]
    pub fn on_table(client: &Client, table: &str, principal: &str, level: Option<Level>) -> Self {
        Self::search(client, principal, level, |search| {
            let name = in_full(client, table);
            let admins = admins_of(client, split_name(&name, "").0)?;
            search.in_table(&name, &admins.unwrap_or_default())?;
            let table = level.is_none().then(|| client.table(table)).transpose()?;
            let viewed = table.filter(Views::are_possible);
            viewed.map_or(Ok(()), |table| search.in_views(Some(table.id()), None))
        })
    }

    /// Lists what still gives `principal` more than `level` on a repository after a grant change.
    #[must_use]
    pub fn on_repository(
        client: &Client,
        name: &str,
        principal: &str,
        level: Option<Level>,
    ) -> Self {
        Self::search(client, principal, level, |search| {
            let found = client
                .repositories()?
                .into_iter()
                .filter(|r| r.name == name);
            let entries = found.flat_map(|r| r.grants).map(AccessEntry::of_grant);
            search.among(entries, &format!("repository '{name}'"), "");
            Ok(())
        })
    }

    /// Lists the access to a tenant's tables that `principal` keeps after its removal as admin.
    #[must_use]
    pub fn in_tenant(client: &Client, tenant: &str, principal: &str) -> Self {
        Self::search(client, principal, None, |search| {
            let admins = admins_of(client, tenant)?.unwrap_or_default();
            let admins = admins.into_iter().map(AccessEntry::of_admin);
            search.among(admins, "all tables", tenant);
            let tables = client.list_tables()?;
            for table in tables.iter().filter(|table| table.spec.tenant == tenant) {
                search.in_table(&table.spec.full_name(), &[])?;
            }
            search.in_views(None, Some(tenant))
        })
    }

    /// Lists the views that `principal` still has open after its certificates were revoked.
    #[must_use]
    pub fn of_certificates(client: &Client, principal: &str) -> Self {
        Self::search(client, principal, None, |search| {
            search.in_views(None, None)
        })
    }

    /// Lists the access that outlives a dropped tenant: its certificates and its clients' views.
    #[must_use]
    pub fn of_tenant(client: &Client, tenant: &str) -> Self {
        let mut remaining = Self::of_certificates(client, &Grantee::Tenant(tenant).to_string());
        let certificates = format!(
            "its certificates, with all grants to their bare names: see `mneme cert revoke \
             {tenant}/NAME`"
        );
        remaining.lines.insert(0, certificates);
        remaining
    }

    fn search<'a>(
        client: &'a Client,
        principal: &'a str,
        level: Option<Level>,
        run: impl FnOnce(&mut Search<'a>) -> Result<(), ClientError>,
    ) -> Self {
        let of = Grantee::of(principal);
        // Nothing exceeds `admin`, and a tenant's grant is only a minimum for its clients.
        if level.is_some_and(|level| level == Level::Admin || of.name().is_none()) {
            return Self::default();
        }
        let mut search = Search {
            client,
            of,
            level,
            lines: Vec::new(),
        };
        let failure = run(&mut search).err().map(|error| match error {
            ClientError::Refused(Refusal::NotPermitted { .. }) => {
                "not known, because this client has lost the admin access to list it".into()
            }
            error => format!("not known: {error}"),
        });
        let mut lines = search.lines;
        lines.extend(failure);
        Self { lines }
    }

    /// Whether nothing remains.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// The first lines, each after a line break, to follow the command's own text.
    #[must_use]
    pub fn text(&self) -> String {
        let listed = self.lines.iter().take(REMAINING_LISTED_MAX);
        let text = String::from_iter(listed.map(|line| format!("\nremains: {}", plain(line))));
        match self.lines.len().saturating_sub(REMAINING_LISTED_MAX) {
            0 => text,
            more => format!("{text}\nremains: {more} more: see `mneme table access`"),
        }
    }
}

impl Search<'_> {
    /// Adds a line for each grant on the table `name`, or entry of `admins`, that gives access.
    fn in_table(&mut self, name: &str, admins: &[String]) -> Result<(), ClientError> {
        let grants = self.client.grants(name)?.into_iter();
        let admins = admins.iter().cloned().map(AccessEntry::of_admin);
        let entries = admins.chain(grants.map(AccessEntry::of_grant));
        self.among(entries, &format!("table '{name}'"), split_name(name, "").0);
        Ok(())
    }

    fn among(&mut self, entries: impl Iterator<Item = AccessEntry>, on: &str, tenant: &str) {
        for entry in entries.filter(|entry| Some(entry.level) > self.level) {
            let held = Grantee::of(&entry.principal);
            // A client's tenant is known only from its certificate, so some matches are uncertain.
            let condition = match (self.of, held) {
                _ if !held.overlaps(self.of) => continue,
                (Grantee::Name(name), Grantee::Tenant(of))
                | (Grantee::Tenant(of), Grantee::Name(name)) => match self.level {
                    Some(_) => continue,
                    None => format!(", which counts if '{name}' is of tenant '{of}'"),
                },
                _ => String::new(),
            };
            let verb = entry.level.verb();
            let why = entry.why(tenant);
            self.lines
                .push(format!("{held} may {verb} {on} ({why}){condition}"));
        }
    }

    fn in_views(
        &mut self,
        table: Option<TableId>,
        tenant: Option<&str>,
    ) -> Result<(), ClientError> {
        let mut views = self.client.view_holders(table, None, false)?;
        views.retain(|view| {
            let is_of_tenant = tenant
                .zip(view.tenant.as_deref())
                .is_none_or(|(a, b)| a == b);
            is_of_tenant && self.of.overlaps(view.grantee())
        });
        if !views.is_empty() {
            self.lines.push(format!(
                "open views, whose memory can be read until they are closed or `mneme grant TABLE \
                 NAME none --hard --force` ends the table's views, also those of other clients: {}",
                holders_text(&views)
            ));
        }
        Ok(())
    }
}
