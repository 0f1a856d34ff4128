//! Requests and their answers.
//!
//! Only the leader answers, after a quorum round that began after the request arrived, so no answer
//! is older than the last acknowledged change. Other members redirect to the leader. Any member
//! reports which members it can reach, so that this works without a leader.

use std::sync::Arc;

use bytes::Bytes;
use mneme_net::{Principal, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::TableId;
use mneme_proto::lineage::Lineage;
use mneme_proto::map_update::MapUpdate;
use mneme_proto::publish::EraseStep;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::NOT_FOUNDED;
use ring::digest::{Context, SHA256};

use crate::raft::{DiskId, MemberNode};
use crate::service::caller::Caller;
use crate::service::clock::now_ms;
use crate::service::leader::LeaderView;
use crate::service::member::{Declined, Member};
use crate::service::membership::Change;
use crate::service::nodes::node_tables;
use crate::service::placing::check_loadable;
use crate::service::repositories::{list_read_only, list_repositories};
use crate::service::snapshots::last_snapshot;
use crate::service::{access, audit};
use crate::state::State;
use crate::state::command::{Command, Outcome};
use crate::state::maintenance::Announcer;
use crate::state::record::TableRecord;

pub(super) type Answer = Result<CatalogueResponse, Declined>;

/// The internal error for an outcome that the command cannot have.
pub(super) fn unexpected(outcome: &Outcome) -> Declined {
    Refusal::internal(format!("the catalogue answered {outcome:?}")).into()
}

fn list_copies(view: &LeaderView<'_>, peer: &Caller) -> CatalogueResponse {
    let state = view.state;
    let reports = view.leases.copy_reports();
    let shown = |t: &&TableRecord| t.is_replicated() && access::may_read(peer, t, state);
    let tables = state.tables().filter(shown);
    let copies = tables.map(|table| reports.of(state, table).copies());
    CatalogueResponse::Copies(copies.collect())
}

/// The answer to a command that only says that it is done.
pub(super) fn done(outcome: Outcome) -> Answer {
    match outcome {
        Outcome::Done { revision } => Ok(CatalogueResponse::Done { revision }),
        other => Err(unexpected(&other)),
    }
}

/// A request's sender and identity. The identity is the same in every retry and differs from that
/// of any other request.
pub(super) struct RequestOrigin<'a> {
    pub(super) peer: &'a Caller,
    pub(super) identity: u64,
    /// The sender as the state records it; empty unless the request is deduplicated.
    recorded: String,
}

impl RequestOrigin<'_> {
    /// Whether an earlier attempt of this request has taken effect.
    pub(super) fn is_answered(&self, state: &State) -> bool {
        state.answered(&self.recorded, self.identity).is_some()
    }

    /// Wraps a command so that a retry of this request does not apply it again.
    pub(super) fn once(&self, command: Command) -> Command {
        Command::Once {
            caller: self.recorded.clone(),
            number: self.identity,
            command: Box::new(command),
        }
    }
}

/// The identity of a deduplicated request: a digest of the caller's request number and the whole
/// request. Callers choose their own numbers, so a number alone does not identify a retry.
fn identity(number: u64, request: &CatalogueRequest) -> u64 {
    let mut digest = Context::new(&SHA256);
    digest.update(&number.to_le_bytes());
    digest.update(&request.to_required_bytes());
    let digest = digest.finish();
    let first = digest.as_ref().first_chunk().expect("it has 32 bytes");
    u64::from_le_bytes(*first)
}

impl Member {
    /// Answers one request of `peer`, whose certificate names no tenant. A retry of the request
    /// must have the same `number`.
    pub async fn answer(
        self: &Arc<Self>,
        peer: &Principal,
        number: u64,
        request: CatalogueRequest,
    ) -> CatalogueResponse {
        let peer = Caller::new(peer.clone(), None);
        self.answer_caller(&peer, number, request).await
    }

    async fn answer_caller(
        self: &Arc<Self>,
        peer: &Caller,
        number: u64,
        request: CatalogueRequest,
    ) -> CatalogueResponse {
        let mut word = access::word(&request);
        let answer = match request {
            CatalogueRequest::Hello => self.hello(),
            CatalogueRequest::Answering => self.answering_list(peer).await,
            CatalogueRequest::Following(call) if peer.role == Role::Node => {
                match CatalogueRequest::from_bytes(&call.request) {
                    Ok(request) => {
                        word = access::word(&request);
                        self.answer_node(peer, number, call, request).await
                    }
                    Err(error) => Err(Refusal::malformed(error.to_string()).into()),
                }
            }
            // A watch only says which maps to ask for, so an idle client costs no quorum round.
            CatalogueRequest::WatchTables { from, .. }
                if self.group.leads() && from <= self.view.revision() =>
            {
                self.answer_confirmed(peer, number, request).await
            }
            request => match self.linearizable().await {
                Ok(()) => self.answer_confirmed(peer, number, request).await,
                Err(declined) => Err(declined),
            },
        };
        self.count_request(word, answer.as_ref().err());
        answer.unwrap_or_else(|declined| self.response(declined))
    }

    /// Like `answer`, but returns the encoded response.
    pub(super) async fn answer_encoded(
        self: &Arc<Self>,
        peer: &Caller,
        number: u64,
        request: CatalogueRequest,
    ) -> Bytes {
        let word = access::word(&request);
        let CatalogueRequest::GetMap { table } = request else {
            return self.answer_caller(peer, number, request).await.to_bytes();
        };
        let answer = |state: &State| self.maps.answer(state, table, peer);
        let confirmed = self.linearizable().await;
        let map = confirmed.and_then(|()| Ok(self.view.read(answer)?));
        self.count_request(word, map.as_ref().err());
        map.unwrap_or_else(|declined| self.response(declined).to_bytes())
    }

    fn count_request(&self, request: &'static str, declined: Option<&Declined>) {
        let outcome = match declined {
            None => "ok",
            Some(Declined::Refused(_)) => "refused",
            Some(Declined::NotLeader(_)) => "not_leader",
        };
        self.metrics.count_request(request, outcome);
    }

    async fn answering_list(&self, peer: &Caller) -> Answer {
        let mut request = CatalogueRequest::Answering;
        self.view
            .read(|state| access::check(peer, &mut request, state))?;
        self.group.member_list(false).await
    }

    /// Answers a request after a quorum round, so that the access check and the answer use a state
    /// that is at least as new as the request. The first attempt may have removed the table or the
    /// caller's grant, so that a retry fails the access check; the retry is then told only that the
    /// request was done.
    pub(super) async fn answer_confirmed(
        self: &Arc<Self>,
        peer: &Caller,
        number: u64,
        mut request: CatalogueRequest,
    ) -> Answer {
        let (identity, recorded) = if access::takes_effect_once(&request) {
            let recorded = peer.recorded();
            (identity(number, &request), recorded.to_string())
        } else {
            (0, String::new())
        };
        let done_before = self.view.read(|state| {
            let Err(refusal) = access::check(peer, &mut request, state) else {
                return Ok(None);
            };
            match state.answered(&recorded, identity) {
                Some(Outcome::Done { revision }) if identity != 0 => Ok(Some(*revision)),
                _ => Err(refusal),
            }
        })?;
        let audited = self.view.read(|state| audit::describe(&request, state));
        let answer = match done_before {
            Some(revision) => Ok(CatalogueResponse::Done { revision }),
            None => {
                let origin = RequestOrigin {
                    peer,
                    identity,
                    recorded,
                };
                self.decide(&origin, request).await
            }
        };
        if let Some(what) = audited {
            audit::log(peer, &what, &answer);
        }
        answer
    }

    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    async fn decide(
        self: &Arc<Self>,
        origin: &RequestOrigin<'_>,
        request: CatalogueRequest,
    ) -> Answer {
        use CatalogueRequest as Ask;
        let peer = origin.peer;
        match request {
            Ask::Hello => self.hello(),
            Ask::Answering => self.group.member_list(false).await,
            Ask::Register(registration) => self.register(registration).await,
            Ask::Heartbeat {
                node,
                incarnation,
                pools,
                disk,
                vitals,
            } => self.heartbeat(node, incarnation, pools, disk, vitals).await,
            Ask::Report {
                node,
                incarnation,
                shards,
            } => {
                let report = Command::Report {
                    node,
                    incarnation,
                    shards,
                };
                self.write_report(report).await
            }
            Ask::ReportPositions {
                node,
                incarnation,
                positions,
            } => {
                let report = Command::ReportPositions {
                    node,
                    incarnation,
                    positions,
                };
                self.write_report(report).await
            }
            Ask::RemoveCopies {
                node,
                incarnation,
                table,
                copies,
            } => self.remove_copies(node, incarnation, table, copies).await,
            Ask::NodeState { node } => {
                let known = self.view.read(|state| state.node_state(node));
                Ok(CatalogueResponse::NodeState(known))
            }
            Ask::TakeGenerations {
                node,
                incarnation,
                count,
            } => self.take_generations(node, incarnation, count).await,
            Ask::NodeTables { node, after } => Ok(self.view.read(|s| node_tables(s, node, after))),
            Ask::CreateTable {
                request,
                spec,
                loading,
                expected_rows,
                options,
            } => {
                self.create_table(peer, request, spec, options, loading, expected_rows)
                    .await
            }
            Ask::ListTables => Ok(self.leader.read(|view| view.list_tables(peer))),
            Ask::ListCopies => Ok(self.leader.read(|view| list_copies(view, peer))),
            Ask::ListRepositories => Ok(self.view.read(|state| list_repositories(state, peer))),
            Ask::ListReadOnly => Ok(self.view.read(|state| list_read_only(state, peer))),
            Ask::Versions { table } => self.view.read(|state| -> Answer {
                let versions = state.versions(state.table(&table)?);
                Ok(CatalogueResponse::Versions(versions))
            }),
            Ask::GetMap { table } => Ok(CatalogueResponse::Map(self.encoded_map(peer, &table)?)),
            Ask::Watch { from, wait_ms } => {
                let changes = self.watch(peer, from, wait_ms, None);
                self.group.while_leading(changes).await
            }
            Ask::WatchTables {
                from,
                wait_ms,
                tables,
            } => {
                let changes = self.watch(peer, from, wait_ms, Some(tables));
                self.group.while_leading(changes).await
            }
            Ask::UpdateMaps(tables) => {
                let updates = self.maps.updates(&self.view, &tables, peer).await;
                let is_refused = |update: &MapUpdate| matches!(update, MapUpdate::Refused(_));
                if updates.iter().any(is_refused) {
                    self.check_no_rebuild_pending()?;
                }
                Ok(CatalogueResponse::MapUpdates(updates))
            }
            Ask::Status => self.status(peer),
            Ask::Health => {
                let members = self.member_problems();
                Ok(self.leader.read(|view| view.cluster_health(peer, members)))
            }
            Ask::NoteExport { .. } => self.done_without_change(),
            Ask::NoteSnapshot(note) => self.note_snapshot(peer, note).await,
            Ask::LastSnapshot { table } => self.view.read(|state| last_snapshot(state, &table)),
            Ask::DroppedErasure(table) => Ok(CatalogueResponse::DroppedErasure(
                (self.view).read(|state| state.dropped_erasure(&table.0, &table.1)),
            )),
            Ask::Grants { table } => self.view.read(|state| -> Answer {
                Ok(CatalogueResponse::Grants(state.table(&table)?.grants()))
            }),
            Ask::Join {
                member,
                disk,
                address,
            } => {
                let disk = DiskId(disk);
                let join = Change::Join(member, MemberNode { address, disk });
                self.group.change(join).await
            }
            Ask::AddMember { member } => self.group.change(Change::Add(member)).await,
            Ask::RemoveMember { member } => self.group.change(Change::Remove(member)).await,
            Ask::Members => self.group.member_list(true).await,
            Ask::Remember(records) => self.remember(records, Lineage::default()),
            Ask::RememberWithLineage(told) => self.remember(told.0, told.1),
            Ask::Rebuild { dry_run, sure } => self.rebuild(origin, dry_run, sure, None).await,
            Ask::RebuildFrom {
                dry_run,
                sure,
                backup,
            } => self.rebuild(origin, dry_run, sure, Some(*backup)).await,
            Ask::EditBundle(edit) => self.edit_bundle(origin, edit.0, edit.1).await,
            Ask::ReadBundles(query) => {
                let answer = self.read_bundles(peer, *query);
                self.group.while_leading(answer).await?
            }
            Ask::Backup => self.backup(),
            Ask::Refuses { name, position } => self.note_refusal(name, position).await,
            Ask::RejoinNode { name } => self.rejoin_node(origin, name).await,
            Ask::Revoke(revocation) => self.revoke(origin, revocation).await,
            Ask::Unrevoke { name } => self.unrevoke(origin, name).await,
            Ask::Revocations => {
                let revocations = self.view.read(|state| state.revocations().clone());
                Ok(CatalogueResponse::Revocations(revocations))
            }
            Ask::Tenant(request) => self.answer_tenant_request(origin, request).await,
            Ask::FinishMoves {
                node,
                incarnation,
                table,
                moves,
            } => {
                self.note_outcomes(table, &moves);
                let by = (node, incarnation);
                self.write_and_replan(Command::FinishMoves { by, table, moves })
                    .await
            }
            Ask::NodeStops { node, incarnation } => {
                self.write_and_replan(Command::NodeStopped { node, incarnation })
                    .await
            }
            Ask::AnnounceMember { member, versions } => {
                let who = Announcer::Member(member);
                self.write_and_replan(Command::Announce { who, versions })
                    .await
            }
            Ask::Maintain(change) => self.maintain(origin, change).await,
            Ask::EvenPrimaries(evens) => self.set_even_primaries(origin, evens).await,
            Ask::ListMoves { with_rebalance } => Ok(self.moves_status(peer, with_rebalance)),
            Ask::Stoppable { node } => self.stop_obstacles(&node).await,
            Ask::ListRemovedCopies { table } => self.removed_copies(&table),
            Ask::RestoreRemovedCopies { table, copies } => {
                let restore = Command::RestoreRemoved { table, copies };
                self.write_and_replan(origin.once(restore)).await
            }
            change => self.change_table(origin, change).await,
        }
    }

    /// Executes a client's change. It takes effect once, however often it is retried.
    async fn change_table(&self, origin: &RequestOrigin<'_>, request: CatalogueRequest) -> Answer {
        if !self.view.read(|state| origin.is_answered(state)) {
            self.check_copies(&request).await?;
        }
        let turn = self.check_growth(&request).await?;
        let command = self.leader.read(|view| view.command_of(request))?;
        let outcome = self.write(origin.once(command)).await?;
        drop(turn);
        match outcome {
            Outcome::Table { table, .. } => self.until_served(origin.peer, table, false).await,
            Outcome::Load {
                table, generation, ..
            } => Ok(CatalogueResponse::Load {
                generation,
                map: self.encoded_map(origin.peer, &TableRef::Id(table))?,
            }),
            outcome => done(outcome),
        }
    }

    /// The answer to a request that has succeeded without a command.
    pub(super) fn done_without_change(&self) -> Answer {
        let revision = self.view.revision();
        Ok(CatalogueResponse::Done { revision })
    }

    fn hello(&self) -> Answer {
        let facts = |s: &State| (s.cluster(), s.revision(), s.term(), s.is_young());
        let (cluster, revision, term, young) = self.view.read(facts);
        let cluster = cluster.ok_or_else(|| Refusal::Unavailable {
            why: if self.group.members().is_empty() && !self.was_emptied() {
                NOT_FOUNDED.into()
            } else {
                "the member has not applied its log yet".into()
            },
        })?;
        Ok(CatalogueResponse::Hello {
            cluster,
            revision,
            leader: self.group.leader(),
            members: self.group.members().into_iter().map(|(_, at)| at).collect(),
            term,
            young,
        })
    }

    /// Waits until the nodes have created a table's shards, and returns its map.
    pub(super) async fn until_served(
        &self,
        peer: &Caller,
        table: TableId,
        created: bool,
    ) -> Answer {
        let served = self.wait_until_served(table, created);
        self.group.while_leading(served).await??;
        let map = self.encoded_map(peer, &TableRef::Id(table))?;
        Ok(CatalogueResponse::Map(map))
    }

    fn encoded_map(&self, peer: &Caller, table: &TableRef) -> Result<Vec<u8>, Refusal> {
        self.view.read(|state| {
            let record = state.table(table)?;
            Ok(self.maps.whole(state, record, peer))
        })
    }
}

impl LeaderView<'_> {
    fn command_of(&self, request: CatalogueRequest) -> Result<Command, Refusal> {
        use CatalogueRequest as Ask;
        Ok(match request {
            Ask::DropTable { table } => Command::DropTable { table },
            Ask::ResetTable {
                table,
                restore_id,
                keeps_rows,
            } => self.reset_command(table, restore_id, keeps_rows)?,
            Ask::BeginLoad { table, stand_ins } => {
                check_loadable(self.state, &table)?;
                let stand_ins = if stand_ins {
                    self.moves(&table)?
                } else {
                    Vec::new()
                };
                Command::BeginLoad { table, stand_ins }
            }
            Ask::Erase(erase) => {
                let (table, step) = *erase;
                let stand_ins = match step {
                    EraseStep::BeginLoad => {
                        check_loadable(self.state, &table)?;
                        self.moves(&table)?
                    }
                    _ => Vec::new(),
                };
                let command = Command::Erase(table, step, stand_ins);
                dated(command)
            }
            Ask::ReleasePrevious { table } => Command::ReleasePrevious { table },
            Ask::RestoreMutable { table } => Command::RestoreMutable { table },
            Ask::ReleaseMutable { table } => Command::ReleaseMutable { table },
            Ask::RemoveNode { name } => Command::RemoveNode { name },
            Ask::ChangeRepository(change) => Command::ChangeRepository(change),
            Ask::SetReadOnly {
                repository,
                read_only,
            } => Command::SetReadOnly(repository, read_only),
            Ask::RenameNode { from, to } => Command::RenameNode { from, to },
            Ask::ReplaceLostShards { table } => {
                let moves = self.replacements(&table, State::shards_on_dead_nodes)?;
                Command::ReplaceLostShards { table, moves }
            }
            Ask::Publish {
                table,
                generation,
                replicas,
            } => dated(Command::Publish {
                table,
                generation,
                replicas,
                keep_mutable: true,
            }),
            Ask::PublishAll(switches) => dated(Command::PublishAll(switches)),
            Ask::NoteVersion {
                table,
                generation,
                note,
                sources,
            } => Command::NoteVersion(table, generation, note, sources),
            Ask::SetTable { table, options } => {
                self.check_placeable(&table, &options)?;
                Command::SetTable { table, options }
            }
            Ask::Grant {
                table,
                principal,
                level,
            } => Command::Grant {
                table,
                principal,
                level,
            },
            other => {
                let why = format!("{} changes no table", access::word(&other));
                return Err(Refusal::internal(why));
            }
        })
    }

    fn list_tables(&self, peer: &Caller) -> CatalogueResponse {
        let shown = |table: &TableRecord| access::may_read(peer, table, self.state);
        CatalogueResponse::Tables(self.leases.counts.summaries(self.state, shown))
    }
}

/// Adds the leader's time to a command.
fn dated(command: Command) -> Command {
    Command::Dated(now_ms(), command.into())
}
