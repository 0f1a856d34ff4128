//! The table that one table of a snapshot is restored into: checked, and then created or emptied.

use std::collections::BTreeMap;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, CreateOptions};
use mneme_memory::StringIds;
use mneme_proto::control::TableSummary;
use mneme_proto::grant::Grant;
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::TableState;
use mneme_proto::optimizer::Optimizer;
use mneme_proto::publish::{KnownErasure, Source, check_published};
use mneme_proto::quota::QuotaCost;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{RowSchema, TableKind, TableSpec, TierChoice};
use mneme_proto::table_options::TableOptions;
use mneme_proto::traffic::Operation;
use mneme_snapshot::{StoredTable, group_of};

use super::{Restore, fill};
use crate::bulk::{ForeignSteps, NO_PATH, check_path, elements, quantize_remedy};
use crate::capacity::{self, Growth};
use crate::engram::check_rule;
use crate::incomplete::{Mark, check_name, option, shrink_warning};
use crate::limits::{LAST_USE_WAIT, SERVED_PULLS_PER_S};
use crate::snapshots::{SnapshotError, Snapshots};
use crate::version::{Began, Origin, has_other_rows};
use crate::{AdminError, Meaning, Published, Refused};

/// A table of the snapshot, and the table that it becomes.
pub(super) struct Target<'a> {
    pub(super) stored: &'a StoredTable,
    /// The snapshot's spec with the new name, and with the shards and the schema that the table has
    /// or gets.
    pub(super) spec: TableSpec,
    pub(super) is_sealed: bool,
    pub(super) existing: Option<Table>,
    /// The table as it was before the restore.
    pub(super) began: Began,
    /// The tables whose next erasure ends the restore.
    pub(super) erasures: Vec<KnownErasure>,
    /// The erased keys whose rows are left out, in ascending order.
    pub(super) left_out: Vec<u64>,
    /// Whether the user has listed erased keys for it, even if the snapshot has none of them.
    pub(super) has_list: bool,
    /// The table's new version, once it is loaded on the nodes.
    pub(super) loaded: Option<TableGeneration>,
    /// The report on its sealed version, once that is published or staged.
    pub(super) version: Option<Published>,
    /// The grants that the snapshot has for it, if they matter.
    pub(super) grants: Vec<Grant>,
    pub(super) warnings: Vec<String>,
    created: Option<Table>,
    /// The memory of the existing table that the rows can use.
    pub(super) reused_bytes: u64,
    /// The additional memory that the existing table needs on each node.
    pub(super) growth: Growth,
    /// Whether the existing table is lost or was never loaded, so that it serves no shard.
    is_gone: bool,
    /// Whether the existing table had no rows.
    was_empty: bool,
    /// Whether the optimizer state is left out of a mutable table.
    pub(super) rows_only: bool,
    /// Set if the snapshot's state may hold update counts where the table expects step numbers.
    pub(super) foreign_steps: Option<ForeignSteps>,
    options: CreateOptions,
    pub(super) copies: u32,
    pub(super) replace_previous: bool,
    /// Whether the restore may have created or emptied the table, or published its new version.
    pub(super) is_touched: bool,
    /// Whether the table is new, or is left from a restore that has not ended.
    pub(super) is_first_fill: bool,
    /// The name that the user knows it by, which may be `TENANT/TABLE`.
    pub(super) name: String,
    /// What the restore adds to the use of its tenant's quota.
    pub(super) quota_bytes: u64,
    pub(super) mark: Mark,
    /// Whether the version stays staged beside existing rows, so that the table's mark belongs to
    /// another command.
    leaves_mark: bool,
}

const SHORTER_TTL: &str = "has a shorter --ttl than the snapshot, so restored rows might expire at \
                           once: set --ttl none first, and again afterwards";

impl<'a> Target<'a> {
    /// Checks that the table can be restored as `name`. Changes nothing.
    pub(super) fn plan(
        restore: &Restore,
        client: &Client,
        stored: &'a StoredTable,
        name: &str,
        tables: &[TableSummary],
    ) -> Result<Self, SnapshotError> {
        let version = restore.version_of(stored);
        let tier = restore.tier.or(stored.on_disk.then_some(TierChoice::Disk));
        let mut spec = TableSpec {
            name: name.to_owned(),
            tenant: client.config().tenant.clone(),
            shards: version.shards.map_or(stored.spec.shards, Into::into),
            tier: tier.unwrap_or(stored.spec.tier),
            ..stored.spec.clone()
        }
        .with_name_split();
        let origin = format!("table '{}' of the snapshot", stored.spec.full_name());
        spec.schema = version.schema_of(&stored.spec.schema, &origin)?;
        if spec.schema != stored.spec.schema {
            // These belong to the rows that were trained.
            let plain = TableSpec::new(name, spec.kind, spec.schema.clone());
            (spec.optimizer, spec.init) = (plain.optimizer, plain.init);
            (spec.rounding, spec.master) = (plain.rounding, plain.master);
        }
        spec.validate().map_err(Refusal::from)?;
        let is_sealed = restore.seal || stored.sealed;
        let copies = match restore.replicas {
            Some(most) if restore.all => most.min(stored.replicas),
            copies => copies.unwrap_or(stored.replicas),
        };
        let options = CreateOptions::default()
            .expected_rows(Some(stored.rows()))
            .to_load(is_sealed)
            .restoring(true)
            .padded(stored.padded)
            .pad_ends_text(stored.pad_ends_text)
            .row_seed(Some(stored.row_seed))
            .rounding(Some(spec.rounding))
            .retention(if is_sealed {
                Default::default()
            } else {
                stored.retention
            })
            .replicas(copies)
            .nodes(restore.nodes)
            .min_replicas(stored.min_replicas.min(copies));
        let settings = options.table_options().map_err(Refusal::from)?;
        let is_named =
            |t: &&TableSummary| (&t.spec.name, &t.spec.tenant) == (&spec.name, &spec.tenant);
        let found = tables.iter().find(is_named);
        let mut target = Self {
            stored,
            name: name.to_owned(),
            quota_bytes: 0,
            spec,
            is_sealed,
            existing: None,
            began: Began::default(),
            erasures: Vec::new(),
            left_out: Vec::new(),
            has_list: false,
            loaded: None,
            version: None,
            grants: Vec::new(),
            warnings: Vec::new(),
            created: None,
            reused_bytes: 0,
            growth: Growth::default(),
            is_gone: false,
            was_empty: found.is_some_and(|own| own.rows == 0),
            rows_only: restore.rows_only,
            foreign_steps: None,
            options,
            copies,
            replace_previous: restore.version.replace_previous,
            is_touched: false,
            is_first_fill: true,
            mark: Mark::default(),
            leaves_mark: false,
        };
        match found {
            Some(found) => target.replace(restore, client, found)?,
            None => {
                let nodes = client.status()?.nodes;
                let nodes = nodes.iter().map(|node| &node.entry);
                let cost = QuotaCost::of(&target.spec, &settings, is_sealed, nodes);
                target.quota_bytes = cost.bytes(target.counted_rows());
                target.raise_limits();
            }
        }
        // The loader checks this too, but only after other tables may have changed.
        let checks = version.checks();
        match target.existing.as_ref().filter(|_| is_sealed) {
            Some(table) if !target.is_gone => {
                checks.rows(name, stored.rows(), table.replaced_by_version()?.rows)?
            }
            _ => checks.exempt_rows(name, stored.rows())?,
        };
        if let Some(required) = restore.version.if_version {
            check_published(&target.spec, target.began.version, required.into())?;
        }
        Ok(target)
    }

    /// Raises a new table's limits until the snapshot's rows fit. The original table may have
    /// exceeded its limit slightly if it was spread over several nodes.
    fn raise_limits(&mut self) {
        let rows = self.stored.rows();
        while let Some(max) = self.spec.rows_max().filter(|max| max.rows < rows) {
            let name = &self.spec.full_name();
            // The refusal names the tighter limit, and the rows in that limit's unit.
            let Refusal::TableLimit { option, asked, .. } = max.refusal(name, rows, 0, 0) else {
                break;
            };
            self.warnings = vec![format!(
                "the limit of table '{name}' was raised to its {rows} rows"
            )];
            if self.spec.limits.set(&option, &asked.to_string()) != Ok(true) || asked == u64::MAX {
                break;
            }
        }
    }

    /// Checks that the table which exists can take the rows.
    fn replace(
        &mut self,
        restore: &Restore,
        client: &Client,
        found: &TableSummary,
    ) -> Result<(), SnapshotError> {
        let takes_optimizer = self.spec.optimizer != Optimizer::None
            && (found.spec.kind, found.spec.optimizer) == (TableKind::Hashed, Optimizer::None);
        if self.was_empty && takes_optimizer && found.state == TableState::Mutable {
            // The catalogue's count is a heartbeat old.
            self.was_empty = client.table_by_id(found.table)?.describe()?.rows == 0;
        }
        let table = self.replaceable(restore, client, found)?;
        self.spec.shards = found.spec.shards;
        if !self.is_sealed && self.spec.kind != found.spec.kind {
            self.spec.kind = found.spec.kind;
            self.warnings.push(format!(
                "table '{}' is longer than the snapshot's {} rows: its other rows were initialized \
                 again",
                self.spec.full_name(),
                self.stored.rows()
            ));
        }
        self.spec.tier = table.map().options.tier_of(&found.spec);
        self.copies = table.map().options.copies();
        self.is_gone = found.state == TableState::Loading
            || found.state == TableState::Lost && !self.is_sealed;
        if self.is_sealed && self.is_gone {
            // It is completed before its first version is published, unless it was taken over.
            self.mark = Mark::of_whole(&table);
        }
        self.leaves_mark = restore.version.no_publish && !self.is_gone;
        if restore.dry_run && !self.is_sealed {
            (self.warnings).extend(shrink_warning(&table, self.stored.rows()));
        }
        if !self.is_sealed || self.replace_previous {
            self.reused_bytes = found.bytes;
        }
        let rows = self.counted_rows();
        self.quota_bytes = match (self.is_sealed, self.replace_previous) {
            (false, _) => capacity::replacement_bytes(&table, found, rows),
            (true, false) => capacity::quota_cost(&table.map(), true).bytes(rows),
            // `check_nodes` checks the quota before the previous version is released.
            (true, true) => 0,
        };
        self.growth = self.check_nodes(client, &table)?;
        let rule = self.spec.optimizer;
        if !self.is_sealed && !self.rows_only && rule != Optimizer::None {
            self.foreign_steps = ForeignSteps::of(&found.spec, rule.catches_up());
            let warning = self.foreign_steps.as_ref().map(|own| own.warning.clone());
            self.warnings.extend(warning);
        }
        self.began = Began {
            version: found.generation,
            erased_ms: table.map().options.erased_ms,
        };
        let other_columns = self.meaning().check(&table.map())?;
        self.warnings
            .extend(other_columns.filter(|_| !self.is_sealed));
        self.is_first_fill = table.map().options.restoring;
        if !self.is_sealed && is_being_read(client, &table)? {
            self.warnings.push(format!(
                "table '{}' is being read, and those pulls fail while it is restored: to avoid \
                 that, restore into a new version of a bundle with `mneme bundle publish \
                 --mutable`",
                self.spec.full_name()
            ));
        }
        let other_rule = check_rule(
            &table.map(),
            self.stored.pad_ends_text,
            restore.version.checks(),
        )?;
        self.warnings.extend(other_rule);
        self.existing = Some(table);
        Ok(())
    }

    /// Opens an existing table if the restore may replace its rows.
    fn replaceable(
        &self,
        restore: &Restore,
        client: &Client,
        found: &TableSummary,
    ) -> Result<Table, SnapshotError> {
        let name = &self.spec.full_name();
        if !restore.replace {
            if let Ok(table) = client.table(name) {
                table.check_restored()?;
            }
            let line = format!(
                "table '{name}' exists already: --replace replaces its rows, and --as NAME \
                 restores beside it"
            );
            let table = self.name.clone();
            return Err(Refused::new(line, Refusal::TableExists { table }).into());
        }
        // Only an admin of the table may list its grants.
        client.grants(name)?;
        let table = client.table(name)?;
        crate::error::check_not_cache(&table, "a restore")?;
        let options = table.map().options;
        let refuse = |state: &str, remedy: String| {
            Err(Refusal::table_state(&self.name, state, remedy).into())
        };
        if found.state != TableState::Loading || !self.is_sealed {
            let is_routine = !self.is_sealed || found.generation.0 != 0;
            let checked = options.check_unprotected(&found.spec, "replaced", is_routine);
            checked.map_err(|refusal| refusal.of_table(&self.name))?;
        }
        if restore.version.no_publish && options.restoring && found.state == TableState::Mutable {
            let remedy = "its incomplete rows would be served: leave --no-publish out";
            return refuse("half restored", remedy.into());
        }
        if found.generation.0 != 0 && !self.is_sealed {
            let remedy = "--seal publishes the snapshot's rows as a new version; to go on \
                          training, drop the table or restore with --as NAME";
            return refuse("sealed", remedy.into());
        }
        let shards = restore.version.shards;
        let tier = options.tier_of(&found.spec);
        let copies = options.copies();
        let kept = [
            (
                "shards",
                shards.is_some_and(|n| n.get() != found.spec.shards),
            ),
            ("replicas", restore.replicas.is_some_and(|n| n != copies)),
            ("nodes", restore.nodes.is_some_and(|n| n != options.nodes)),
            ("tier", restore.tier.is_some_and(|wanted| wanted != tier)),
        ];
        let why = match (first_of(&kept), first_of(&self.differences(&found.spec))) {
            (Some(option), _) => format!("keeps its {option}: leave --{option} out, or drop it"),
            (_, Some(what)) => match self.conversion_for(&found.spec.schema) {
                Some(remedy) => {
                    let [has, gets] = [&found.spec.schema, &self.spec.schema].map(elements);
                    format!("has rows of {has}, and would get {gets}: {remedy}")
                }
                None => format!(
                    "differs from the snapshot in its {what}: drop it, or restore with {}",
                    match what {
                        "optimizer" | "initializer" | "rounding" | "master copy" =>
                            "--rows-only, or --as NAME",
                        _ => "--as NAME",
                    }
                ),
            },
            (None, None) if self.may_expire(options.retention.ttl_ms) => SHORTER_TTL.into(),
            (None, None) => return Ok(table),
        };
        Err(SnapshotError::Options(format!("table '{name}' {why}")))
    }

    /// The option that gives a sealed version the rows of `table`, if it needs one.
    fn conversion_for(&self, table: &RowSchema) -> Option<String> {
        let own = &self.spec.schema;
        let is_possible = self.is_sealed && own.decoded().is_float() && own.dim() == table.dim();
        let remedy = match table.dtype() {
            Some(to) if to.is_float() && own.dtype() != Some(to) => {
                Some(format!("give --cast {to}"))
            }
            _ => quantize_remedy(table, own),
        };
        remedy.filter(|_| is_possible)
    }

    /// The rows that it gets.
    pub(super) fn source(&self) -> fill::Source<'_> {
        fill::Source {
            left_out: &self.left_out,
            ..self.stored.into()
        }
    }

    /// The origin of its sealed version.
    pub(super) fn origin(&self) -> Origin {
        let mut sources = Source::of_copy(&self.stored.spec, &self.stored.sources);
        sources.retain(|source| *source != Source::of(&self.spec));
        let erasures = self.erasures.clone();
        Origin { sources, erasures }
    }

    pub(super) fn meaning(&self) -> Meaning {
        Meaning {
            signed_keys: self.stored.signed_keys,
            columns: self.stored.columns.clone(),
        }
    }

    /// Its warnings, with those of its sealed version.
    pub(super) fn into_warnings(mut self) -> Vec<String> {
        if let Some(version) = self.version {
            let replaced = version.replaced_line();
            let name = self.spec.full_name();
            let named = |line: String| {
                if line.contains(&format!("'{}'", self.name)) || line.contains(&format!("'{name}'"))
                {
                    line
                } else {
                    format!("table '{name}': {line}")
                }
            };
            self.warnings
                .extend(version.warnings.into_iter().chain(replaced).map(named));
        }
        self.warnings
    }

    /// Whether the snapshot may hold rows that are older than this time to live.
    fn may_expire(&self, ttl_ms: Option<u64>) -> bool {
        let is_shorter = |own| self.stored.retention.ttl_ms.is_none_or(|old| own < old);
        !self.is_sealed && self.stored.shape().has_usage && ttl_ms.is_some_and(is_shorter)
    }

    /// The settings that an existing table cannot take from the snapshot, and whether each differs.
    fn differences(&self, found: &TableSpec) -> [(&'static str, bool); 9] {
        let own = &self.spec;
        let trains = !self.is_sealed;
        let mut optimizer = found.optimizer;
        for (name, value) in self.learning_rate() {
            // Ignore the error: an optimizer without a learning rate compares as different anyway.
            let _ = optimizer.set(&name, &value);
        }
        // Rows from before the table had its optimizer get their first state.
        let is_older = own.optimizer == Optimizer::None
            && !own.master
            && (!self.stored.shape().has_usage || found.state_bytes() == 0);
        let is_shorter = match (own.kind, found.kind) {
            (TableKind::Dense { rows: own }, TableKind::Dense { rows }) => rows < own,
            _ => false,
        };
        let has_state = trains && !self.rows_only;
        let rows = |of: &TableSpec| (of.schema.clone(), of.key_type, of.kind == TableKind::Hashed);
        // A client before 0.6.0 records Adam with `step=catch_up` as `step=row`.
        let is_same = own.optimizer == optimizer
            || own.optimizer == optimizer.unmarked() && own.state_bytes() == found.state_bytes();
        let fits = is_same || is_older || self.gives_optimizer_to(found);
        let default_bits = |of: &TableSpec| of.default_value.to_bits();
        // A hashed table keeps initializing new rows after the restore.
        let creates_rows = has_state && own.kind == TableKind::Hashed;
        [
            ("columns or keys", rows(own) != rows(found)),
            ("number of rows", trains && is_shorter),
            ("padding key", own.padding_key != found.padding_key),
            ("default value", default_bits(own) != default_bits(found)),
            ("Engram layers", own.engram != found.engram),
            ("optimizer", has_state && !fits),
            ("initializer", creates_rows && own.init != found.init),
            ("rounding", has_state && own.rounding != found.rounding),
            ("master copy", has_state && own.master != found.master),
        ]
    }

    /// Whether an existing table has no optimizer, and gets that of the snapshot. It must be dense
    /// or empty, because the room for state is checked by its rows before it is emptied.
    fn gives_optimizer_to(&self, found: &TableSpec) -> bool {
        let own = &self.spec.optimizer;
        (found.kind != TableKind::Hashed || self.was_empty)
            && !self.rows_only
            && found.optimizer == Optimizer::None
            && *own != Optimizer::None
            && found.with_optimizer_of(&own.to_set()).is_ok()
    }

    /// The learning rate as an option of `set_table`, if the optimizer has one.
    fn learning_rate(&self) -> Vec<(String, String)> {
        let options = self.spec.optimizer.options().into_iter();
        let rate = options.filter(|(name, _)| *name == "lr" && !self.rows_only);
        rate.map(|(name, value)| option(name, value)).collect()
    }

    /// Whether the restore deletes existing rows before it has read the snapshot's rows.
    pub(super) fn loses_rows(&self) -> bool {
        self.existing.is_some() && (!self.is_sealed || self.replace_previous)
    }

    /// Checks the client's path to the table's nodes, unless they read the snapshot themselves.
    pub(super) fn check_path(
        &self,
        client: &Client,
        from: &Snapshots,
    ) -> Result<(), SnapshotError> {
        let is_changed = self.rows_only || self.foreign_steps.is_some();
        let is_sent = from.directory().is_some() || is_changed || !self.left_out.is_empty();
        let table = self.existing.as_ref().filter(|_| is_sent);
        let checked = table.map_or(Ok(()), |table| check_path(client, table));
        checked.map_err(|error| SnapshotError::from(error).during(NO_PATH))
    }

    fn is_emptied(&self) -> bool {
        self.existing.is_some() && !self.is_sealed
    }

    /// The rows of each shard of a hashed table. They are estimates if shards are split.
    pub(super) fn rows_per_shard(&self) -> Vec<u64> {
        let from = &self.stored.spec;
        let to = &self.spec;
        let mut groups = vec![0_u64; from.shards.min(to.shards) as usize];
        for shard in &self.stored.shards {
            groups[group_of(from, shard.shard.0, to.shards) as usize] += shard.rows;
        }
        let parts = u64::from(to.shards) / groups.len() as u64;
        let rows = |shard| groups[group_of(to, shard, from.shards) as usize].div_ceil(parts);
        (0..to.shards).map(rows).collect()
    }

    /// Checks the table's limit, and that each node has memory for its share of the rows. Returns
    /// the additional memory needed.
    fn check_nodes(&self, client: &Client, table: &Table) -> Result<Growth, AdminError> {
        let rows = self.stored.rows();
        let counts = self.rows_per_shard();
        if self.spec.kind == TableKind::Hashed {
            capacity::within_limits(client, &table.spec(), rows, None)?;
        }
        let incoming = capacity::Incoming {
            rows,
            counts,
            id_bytes: self.id_bytes().div_ceil(rows.max(1)),
        };
        if !self.is_sealed {
            return capacity::for_replacement(client, table, &incoming);
        }
        let plan = capacity::plan_version(client, table, &incoming, self.replace_previous, &[]);
        plan.map(|(more, _)| more)
    }

    /// The bytes of one copy of the keys, rows and optimizer state.
    pub(super) fn copy_bytes(&self) -> u64 {
        capacity::table_bytes(&self.spec, self.stored.rows(), self.is_sealed, 1)
            .saturating_add(self.id_bytes())
    }

    /// Creates or empties the table, so that it can take the rows. `follows_publish` says that
    /// other tables may just have freed the memory for them. `go_on` is the last check before rows
    /// are deleted.
    pub(super) fn open(
        &mut self,
        client: &Client,
        follows_publish: bool,
        go_on: impl FnOnce() -> Result<(), SnapshotError>,
    ) -> Result<Table, SnapshotError> {
        let name = &self.name;
        let table = match &self.existing {
            None => {
                let created = client.create_table_with(self.spec.clone(), self.options);
                self.is_touched = !matches!(created, Err(ClientError::Refused(_)));
                self.mark = Mark::OF_NEW_TABLE;
                self.created.insert(created?).clone()
            }
            Some(table) if self.is_sealed => table.clone(),
            Some(table) => {
                // Verifying may have taken long, and the tables before this one have taken memory.
                check_name(client, table)?;
                self.check_nodes(client, table)?;
                go_on()?;
                if !self.is_gone && self.gives_optimizer_to(&table.spec()) {
                    client.set_table(name, &self.spec.optimizer.to_set())?;
                }
                self.is_touched = true;
                let (mark, table) = Mark::empty(client, name)?;
                self.mark = mark;
                table
            }
        };
        self.mark.check(&table)?;
        if self.is_emptied() {
            let mut options = if self.gives_optimizer_to(&table.spec()) {
                self.spec.optimizer.to_set()
            } else {
                self.learning_rate()
            };
            options.push(option(TableOptions::ROW_SEED, self.stored.row_seed));
            client.set_table(name, &options)?;
        }
        // The loader checks a sealed version, but does not wait for memory.
        if !self.is_sealed || follows_publish {
            let check = || self.check_nodes(client, &table);
            capacity::retry_if_emptied(self.is_emptied() || follows_publish, check)?;
        }
        Ok(table)
    }

    /// Whether the table waits for its first version, which even a protected table may get.
    pub(super) fn has_no_rows(&self) -> bool {
        let mut own = self.created.iter().chain(&self.existing);
        own.any(|table| table.state() == TableState::Loading)
    }

    /// Marks the table as complete, and protects a new one if the snapshot's was protected.
    pub(super) fn complete(&self, client: &Client) -> Result<(), SnapshotError> {
        let mut options = Vec::new();
        if self.stored.protected && self.is_first_fill {
            let level = if self.stored.protected_from_drop {
                TableOptions::PROTECT_FROM_DROP
            } else {
                "true"
            };
            options.push(option(TableOptions::PROTECT, level));
        }
        if self.stored.previous_on_disk && self.is_first_fill {
            options.push(option(TableOptions::PREVIOUS_ON_DISK, true));
        }
        // Only set `padded`, never clear it: older snapshots do not record that option.
        if self.stored.padded && self.existing.is_some() {
            options.push(option(TableOptions::PADDED, true));
        }
        if let Some(table) = self.existing.as_ref().filter(|_| self.leaves_mark) {
            check_name(client, table)?;
            return Ok(client.set_table(&self.name, &options)?);
        }
        let mut own = self.created.iter().chain(&self.existing);
        Ok(own
            .try_for_each(|table| (self.mark).clear(client, &self.name, table, options.clone()))?)
    }

    /// The memory that the string ids of one copy take.
    fn id_bytes(&self) -> u64 {
        let shards = self.stored.shards.iter();
        let ids = shards.map(|s| s.id_bytes + s.rows * StringIds::cost(""));
        ids.filter(|_| self.stored.shape().has_ids).sum()
    }

    /// Returns the table's row count plus the extra rows that a quota charges for its string ids.
    fn counted_rows(&self) -> u64 {
        let ids = (self.spec).quota_rows_for_ids(self.id_bytes(), self.is_sealed);
        self.stored.rows().saturating_add(ids)
    }

    /// A lower bound on the additional memory that all copies of the table need.
    pub(super) fn bytes(&self) -> u64 {
        let copies = if self.is_gone { 1 } else { self.copies };
        self.copy_bytes()
            .saturating_sub(self.reused_bytes)
            .saturating_mul(copies.into())
    }
}

/// Whether a table has steady pulls and no pushes, so that its readers are not its trainers.
fn is_being_read(client: &Client, table: &Table) -> Result<bool, ClientError> {
    let rates = client.traffic(&client.status()?.nodes, LAST_USE_WAIT)?;
    let rates = rates.into_iter().flatten().flatten();
    let own = rates.filter(|own| own.table == table.id());
    let mut requests = BTreeMap::<Operation, f64>::new();
    for (operation, _, tally) in own.flat_map(|own| own.flows.0) {
        *requests.entry(operation).or_default() += tally.requests();
    }
    let is_pulled = requests.get(&Operation::Pull) >= Some(&SERVED_PULLS_PER_S);
    Ok(is_pulled && !requests.contains_key(&Operation::Push))
}

fn first_of(checks: &[(&'static str, bool)]) -> Option<&'static str> {
    let mut checks = checks.iter();
    checks.find_map(|(what, holds)| holds.then_some(*what))
}

/// Drops the tables that a failed restore has created, unless it has published a version. Returns a
/// message about what remains.
pub(super) fn undo(client: &Client, targets: &[Target<'_>]) -> String {
    let has_switched = |target: &&Target<'_>| {
        let served = || client.table(&target.name).map(|own| own.map().generation);
        target.loaded.is_some() && served().ok() == target.loaded
    };
    let switched = targets.iter().filter(has_switched);
    let switched = Vec::from_iter(switched.map(|own| own.spec.full_name()));
    if !switched.is_empty() {
        return format!(
            "the restore has published '{}' but is incomplete, repeat it with --replace",
            switched.join("', '")
        );
    }
    let is_left = |target: &&Target<'_>| match (&target.created, client.table(&target.name)) {
        (Some(own), Ok(found)) => {
            let drop = || {
                let is_taken = if target.is_sealed {
                    has_other_rows(client, own, target.loaded)?
                } else {
                    found.map().generation.0 != 0
                };
                if is_taken {
                    return Ok(());
                }
                if target.stored.protected {
                    client.set_table(&target.name, &[option(TableOptions::PROTECT, false)])?;
                }
                client.drop_table(&target.name)
            };
            own.id() == found.id() && target.mark.check(&found).is_ok() && drop().is_err()
        }
        (_, Err(ClientError::Refused(Refusal::UnknownTable { .. }))) => false,
        (None, Ok(found)) => {
            target.mark.check(&found).is_ok() || target.mark.put_back(client, &target.name)
        }
        _ => true,
    };
    let touched = targets.iter().filter(|target| target.is_touched);
    let left = Vec::from_iter(touched.filter(is_left));
    let names = left.iter().map(|target| target.spec.full_name());
    let names = Vec::from_iter(names).join("', '");
    match &left[..] {
        [] => "nothing was restored".into(),
        [only] if only.is_sealed => format!("table '{names}' may not have got its new version"),
        _ => format!("the restore of '{names}' is incomplete, repeat it with --replace"),
    }
}
