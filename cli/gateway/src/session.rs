//! The state of one connection, and the answer to each of its commands.

use std::sync::Arc;

use crate::batch::CommandBatch;
use crate::budget::{Share, Use};
use crate::command::{Command, RowCommand};
use crate::failure::Failure;
use crate::info::{self, Count, REDIS_VERSION};
use crate::keyspace::{self, Scan};
use crate::limits::{BATCH_BYTES, REQUEST_BYTES_MAX, ROW_BYTES_MAX, STRANGER_BYTES_MAX};
use crate::reply::{Replies, quoted};
use crate::request::{Parser, Request};
use crate::shared::Shared;
use crate::tables::Tables;

/// The commands after a `MULTI`.
#[derive(Debug, Default)]
struct Transaction {
    /// The commands as they arrived.
    bytes: Vec<u8>,
    commands: usize,
    is_aborted: bool,
}

#[derive(Debug)]
pub(crate) struct Session<'a> {
    pub(crate) replies: Replies,
    /// Whether the connection is to be closed after the replies.
    pub(crate) has_ended: bool,
    pub(crate) tables: &'a Tables,
    pub(crate) share: &'a Share<'a>,
    id: u64,
    name: Option<Vec<u8>>,
    is_logged_in: bool,
    shared: &'a Shared,
    batch: CommandBatch,
    transaction: Option<Transaction>,
}

fn is(argument: Option<&[u8]>, word: &str) -> bool {
    argument.is_some_and(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether an argument is short enough for a client's name. The budget does not count names.
fn is_name(argument: Option<&[u8]>) -> bool {
    argument.is_some_and(|name| name.len() <= STRANGER_BYTES_MAX)
}

impl<'a> Session<'a> {
    pub(crate) fn new(
        id: u64,
        shared: &'a Shared,
        tables: &'a Tables,
        share: &'a Share<'a>,
    ) -> Self {
        Self {
            replies: Replies {
                bytes: Vec::new(),
                is_resp3: false,
                counters: Arc::clone(&tables.counters),
            },
            has_ended: false,
            id,
            name: None,
            is_logged_in: !shared.credentials.has_password(),
            shared,
            share,
            tables,
            batch: CommandBatch::default(),
            transaction: None,
        }
    }

    pub(crate) const fn is_logged_in(&self) -> bool {
        self.is_logged_in
    }

    /// The most bytes that the next command may have.
    pub(crate) const fn request_bytes_max(&self) -> usize {
        if self.is_logged_in {
            REQUEST_BYTES_MAX
        } else {
            STRANGER_BYTES_MAX
        }
    }

    pub(crate) const fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Whether the replies should be sent before another command is taken.
    pub(crate) fn should_send(&self) -> bool {
        self.replies.bytes.len() >= BATCH_BYTES.min(self.request_bytes_max())
    }

    /// Frees empty buffers larger than `kept_max`. The batch must have run. Returns the bytes still
    /// held by the queued transaction, and the bytes held by the reply and batch buffers.
    pub(crate) fn trim(&mut self, kept_max: usize) -> (usize, usize) {
        let replies = &mut self.replies.bytes;
        if replies.capacity() > kept_max {
            replies.shrink_to_fit();
        }
        if self.batch.held_bytes() > kept_max {
            self.batch = CommandBatch::default();
        }
        let queued = self.transaction.as_ref().map_or(0, |own| own.bytes.len());
        (queued, replies.capacity() + self.batch.held_bytes())
    }

    /// Answers the commands that wait in the batch.
    pub(crate) async fn flush(&mut self) {
        self.batch.run(self.tables, &mut self.replies).await;
    }

    /// Takes the next command. Its reply may wait until [`Session::flush`].
    pub(crate) async fn take(&mut self, request: Request<'_>) {
        if request.len() == 0 {
            return;
        }
        self.tables.counters.add(Count::Commands, 1);
        match Command::of(request) {
            Ok(Command::Rows(command)) if self.is_logged_in && self.transaction.is_none() => {
                self.rows(command, request).await;
            }
            // Boxed, so that the common path has a small future.
            command => Box::pin(self.take_other(command, request)).await,
        }
    }

    async fn take_other(&mut self, command: Result<Command, String>, request: Request<'_>) {
        self.reserve(request.bytes.len()).await;
        match (command, &mut self.transaction) {
            // A web page can make a browser send an HTTP request here, with commands as its body.
            (Err(_), _) if is(request.get(0), "post") || is(request.get(0), "host:") => {
                self.has_ended = true;
            }
            (Err(line), transaction) => {
                transaction.iter_mut().for_each(|own| own.is_aborted = true);
                self.replies.error("ERR", line);
            }
            (Ok(command @ (Command::Auth | Command::Hello)), None)
            | (Ok(command @ Command::Quit), _) => self.run(command, request).await,
            _ if !self.is_logged_in => self.replies.error("NOAUTH", "Authentication required."),
            (Ok(Command::Exec), Some(_)) => self.execute().await,
            (Ok(Command::Discard), Some(_)) => {
                self.transaction = None;
                self.replies.status("OK");
            }
            (Ok(Command::Multi), Some(_)) => {
                self.replies.error("ERR", "MULTI calls can not be nested")
            }
            (Ok(_), Some(own)) if own.bytes.len() + request.bytes.len() > REQUEST_BYTES_MAX => {
                own.is_aborted = true;
                let most = REQUEST_BYTES_MAX >> 20;
                let line = format!("a transaction has at most {most} MiB: split it");
                self.replies.error("ERR", line);
            }
            (Ok(_), Some(own)) => {
                let bytes = own.bytes.len() + request.bytes.len();
                self.share.reserve(Use::Transaction, bytes).await;
                own.bytes.extend_from_slice(request.bytes);
                own.commands += 1;
                self.replies.status("QUEUED");
            }
            (Ok(command), None) => self.run(command, request).await,
        }
    }

    async fn rows(&mut self, command: RowCommand, request: Request<'_>) {
        let tables = self.tables;
        let share = self.share;
        let replies = &self.replies;
        let mut added = self
            .batch
            .add(command, request, tables, share, replies)
            .await;
        if let Some(target) = added
            .as_ref()
            .err()
            .and_then(|invalid| invalid.target.clone())
            && Box::pin(self.tables.was_replaced(&target)).await
        {
            Box::pin(self.flush()).await;
            let replies = &self.replies;
            added = Box::pin(self.batch.add(command, request, tables, share, replies)).await;
        }
        if let Err(invalid) = added {
            self.reserve(invalid.failure.line.len()).await;
            self.replies.failure(&invalid.failure);
        } else if self.batch.is_full() {
            self.flush().await;
        }
    }

    /// Waits until the budget has room for `more` bytes of replies.
    async fn reserve(&self, more: usize) {
        self.share
            .reserve(Use::Output, self.replies.bytes.len() + more)
            .await;
    }

    /// Answers a command that joins no batch.
    async fn run(&mut self, command: Command, request: Request<'_>) {
        let answered = match command {
            Command::Info | Command::Scan | Command::DbSize => {
                self.flush().await;
                self.answer_about_tables(command, request).await
            }
            // Flush first: pending replies must use the protocol version from before `HELLO`.
            Command::Hello => {
                self.flush().await;
                return self.hello(request);
            }
            _ => return self.answer(command, request),
        };
        if let Err(failure) = answered {
            self.replies.failure(&failure);
        }
    }

    /// Answers a command that is about all tables.
    async fn answer_about_tables(
        &mut self,
        command: Command,
        request: Request<'_>,
    ) -> Result<(), Failure> {
        match command {
            Command::Scan => {
                let scan = Scan::parse(request)?;
                self.reserve(scan.bytes_max()).await;
                scan.answer(self.tables, &mut self.replies).await?;
            }
            Command::DbSize => self.replies.integer(keyspace::size(self.tables).await?),
            _ => {
                let keys = if info::asks_for(request, "keyspace") {
                    self.tables.reported_keys().await
                } else {
                    None
                };
                self.replies.text(&info::text(request, self.shared, keys));
            }
        }
        Ok(())
    }

    /// Runs the transaction without isolation: other connections' commands may interleave with it.
    async fn execute(&mut self) {
        let transaction = self.transaction.take().unwrap_or_default();
        if transaction.is_aborted {
            let line = "Transaction discarded because of previous errors.";
            return self.replies.error("EXECABORT", line);
        }
        self.replies.array(transaction.commands);
        let mut parser = Parser::default();
        let mut rest = &transaction.bytes[..];
        let bytes_max = self.replies.bytes.len() + ROW_BYTES_MAX;
        while let Ok(Some(request)) = parser.parse(rest, REQUEST_BYTES_MAX) {
            match Command::of(request) {
                Ok(command) if command.may_be_long() && self.replies.bytes.len() > bytes_max => {
                    let most = ROW_BYTES_MAX >> 20;
                    self.replies
                        .error("ERR", format!("a transaction reads at most {most} MiB"));
                }
                Ok(Command::Rows(command)) => self.rows(command, request).await,
                command => {
                    self.reserve(request.bytes.len()).await;
                    self.run(command.expect("it was checked when it was queued"), request)
                        .await;
                }
            }
            rest = &rest[request.bytes.len()..];
        }
    }

    /// Answers a command that is about the connection.
    fn answer(&mut self, command: Command, request: Request<'_>) {
        let first = request.get(1);
        let second = request.get(2);
        let replies = &mut self.replies;
        match command {
            Command::Ping if first.is_none() => replies.status("PONG"),
            Command::Ping | Command::Echo => replies.bulk(first),
            Command::Select if first == Some(b"0") => replies.status("OK"),
            Command::Select => replies.error("ERR", "DB index is out of range: mneme has only 0"),
            Command::Multi => {
                self.transaction = Some(Transaction::default());
                replies.status("OK");
            }
            Command::Exec => replies.error("ERR", "EXEC without MULTI"),
            Command::Discard => replies.error("ERR", "DISCARD without MULTI"),
            Command::Quit => {
                self.has_ended = true;
                replies.status("OK");
            }
            Command::Config if is(first, "get") => replies.map(0),
            Command::Describe if first.is_none() => replies.array(0),
            Command::Describe if is(first, "docs") => replies.map(0),
            Command::Client if is(first, "setinfo") && request.len() == 4 => replies.status("OK"),
            Command::Client if is(first, "setname") && request.len() == 3 && is_name(second) => {
                self.name = second.filter(|name| !name.is_empty()).map(Vec::from);
                replies.status("OK");
            }
            Command::Client if is(first, "getname") => replies.bulk(self.name.as_deref()),
            Command::Client if is(first, "id") => replies.integer(self.id),
            Command::Client | Command::Config | Command::Describe => {
                let words = [request.get(0), first]
                    .map(Option::unwrap_or_default)
                    .join(&b' ');
                let line = format!("unknown subcommand {}, or wrong arguments", quoted(&words));
                replies.error("ERR", line);
            }
            Command::Auth if !self.shared.credentials.has_password() && request.len() == 2 => {
                let line = "AUTH <password> called without any password configured for the \
                            default user.";
                replies.error("ERR", line);
            }
            Command::Auth => {
                let user = first.filter(|_| request.len() == 3);
                if self.log_in(user, request.get(request.len() - 1)) {
                    self.replies.status("OK");
                }
            }
            Command::Rows(_) | Command::Hello | Command::Info | Command::Scan | Command::DbSize => {
                unreachable!("the caller answers these")
            }
        }
    }

    /// Checks the user and password, and returns whether they are right. If not, replies an error.
    fn log_in(&mut self, user: Option<&[u8]>, given: Option<&[u8]>) -> bool {
        let is_known = self.shared.credentials.accepts(given.unwrap_or_default());
        let is_right = is_known && user.is_none_or(|user| user == b"default");
        self.is_logged_in |= is_right;
        if !is_right {
            let line = "invalid username-password pair or user is disabled.";
            self.replies.error("WRONGPASS", line);
        }
        is_right
    }

    fn hello(&mut self, request: Request<'_>) {
        let replies = &mut self.replies;
        let is_resp3 = match request.get(1) {
            None => replies.is_resp3,
            Some(version @ (b"2" | b"3")) => version == b"3",
            Some(_) => return replies.error("NOPROTO", "unsupported protocol version"),
        };
        let mut at = 2;
        let mut name = None;
        while let Some(option) = request.get(at) {
            if is(Some(option), "auth") && at + 2 < request.len() {
                if !self.log_in(request.get(at + 1), request.get(at + 2)) {
                    return;
                }
                at += 3;
            } else if is(Some(option), "setname") && is_name(request.get(at + 1)) {
                name = request.get(at + 1);
                at += 2;
            } else {
                let line = format!("Syntax error in HELLO option {}", quoted(option));
                return self.replies.error("ERR", line);
            }
        }
        let replies = &mut self.replies;
        if !self.is_logged_in {
            return replies.error("NOAUTH", "HELLO must be called with AUTH, or after it");
        }
        self.name = name.map(Vec::from).or(self.name.take());
        replies.is_resp3 = is_resp3;
        replies.map(7);
        for word in ["server", "mneme", "version", REDIS_VERSION, "proto"] {
            replies.text(word);
        }
        replies.integer(2 + u64::from(is_resp3));
        replies.text("id");
        replies.integer(self.id);
        for word in ["mode", "standalone", "role", "master", "modules"] {
            replies.text(word);
        }
        replies.array(0);
    }
}
