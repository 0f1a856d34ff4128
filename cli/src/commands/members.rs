//! `mneme meta add|remove|list`: changes and lists the catalogue's members.

use std::time::Duration;

use anyhow::bail;
use clap::Subcommand;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, MemberRole, MemberStatus};
use serde::Serialize;

use super::Session;
use crate::limits::{MEMBER_DEADLINE, MEMBERS_DEADLINE};
use crate::output::columns;

/// What to do with the catalogue's members.
#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// Accept the new disk of member ID, whose old one is lost. Also completes an interrupted
    /// change of members. A member with a new number needs no command: `mneme meta --join`.
    Add {
        /// The member's number.
        id: u64,
    },
    /// Remove member ID permanently. Its process ends.
    Remove {
        /// The member's number.
        id: u64,
    },
    /// List the members, whether they answer, and their problems.
    List,
}

#[derive(Serialize)]
struct Members {
    members: Vec<Member>,
}

#[derive(Serialize)]
struct Member {
    id: u64,
    address: String,
    role: &'static str,
    answers: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

impl From<MemberStatus> for Member {
    fn from(member: MemberStatus) -> Self {
        Self {
            id: member.member,
            address: member.address,
            role: member.role.word(),
            answers: member.answers,
            problem: None,
        }
    }
}

impl Members {
    /// Asks the catalogue for the problems of the members that answer.
    fn add_problems(&mut self, session: &Session) {
        let health = session.ask_catalogue(CatalogueRequest::Health, Some(MEMBER_DEADLINE));
        if let Ok(CatalogueResponse::Health(mut health)) = health {
            let serves = |m: &&mut Member| m.answers && m.role != MemberRole::Waiting.word();
            for member in self.members.iter_mut().filter(serves) {
                member.problem = health.members.remove(&member.id);
            }
        }
    }

    /// A message that says what to do, if fewer than a majority of the voters answer.
    fn lacks_majority(&self) -> Option<String> {
        let has_vote = |member: &&Member| matches!(member.role, "leader" | "voter");
        let voters = self.members.iter().filter(has_vote);
        let count = voters.clone().count();
        let answering = voters.filter(|m| m.answers).count();
        (answering * 2 <= count).then(|| {
            format!("{answering} of {count} members with a vote answer: more than half must run")
        })
    }

    fn text(&self) -> String {
        let line = |member: &Member| {
            let answers = if member.answers { "yes" } else { "no" };
            [
                member.id.to_string(),
                member.address.clone(),
                member.role.into(),
                answers.into(),
            ]
        };
        let header = ["member", "address", "role", "answers"];
        let mut text = columns(&header, self.members.iter().map(line));
        for Member { id, problem, .. } in &self.members {
            text.extend(
                problem
                    .iter()
                    .map(|what| format!("\n\nmember {id}: {what}")),
            );
        }
        text.extend(self.lacks_majority().map(|why| format!("\n\n{why}")));
        text
    }
}

/// Runs the command.
///
/// # Errors
/// No member answers, a change is asked for without a majority, or the catalogue refuses the
/// change.
pub fn run(command: &MembersCommand, session: &Session) -> anyhow::Result<()> {
    let members = match ask(session, CatalogueRequest::Members, None) {
        Ok(mut members) => {
            members.add_problems(session);
            members
        }
        // There is no leader, or no member runs. Ask any one member which others it can reach.
        Err(error) => {
            ask(session, CatalogueRequest::Answering, Some(MEMBER_DEADLINE)).or(Err(error))?
        }
    };
    let change = match command {
        MembersCommand::Add { id } => CatalogueRequest::AddMember { member: *id },
        MembersCommand::Remove { id } => CatalogueRequest::RemoveMember { member: *id },
        MembersCommand::List => return session.print(&members, || members.text()),
    };
    // Without a majority the change would only wait until its deadline.
    if let Some(why) = members.lacks_majority() {
        bail!(why);
    }
    let members = ask(session, change, Some(MEMBERS_DEADLINE))?;
    session.print(&members, || members.text())
}

fn ask(
    session: &Session,
    request: CatalogueRequest,
    usual: Option<Duration>,
) -> anyhow::Result<Members> {
    let CatalogueResponse::Members(members) = session.ask_catalogue(request, usual)? else {
        bail!("the catalogue gave an unexpected answer to the request for its members");
    };
    let members = members.into_iter().map(Member::from).collect();
    Ok(Members { members })
}
