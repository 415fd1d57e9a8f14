//! Answers the questions of log units and sequencers about the grants of native clients.
//!
//! A user that stores all that it may is refused the right to write, until it has room again.

use std::time::Duration;

use futures_util::future::join_all;
use milonga_client::Log;
use milonga_layout::{GrantsQuestion, ReportList};
use milonga_objects::directory::DirectoryState;
use milonga_objects::limits::{Account, MeteredPool};
use milonga_objects::users::{StreamOwners, Users};
use milonga_objects::{Object, Objects, PlayError, View};
use milonga_wire::{LayoutReply, Position, Refusal, Reply, StreamAccess, StreamId};

/// Maximum number of questions that are answered after one read of the log.
const ROUND_QUESTIONS_MAX: usize = 1_024;
/// Longest wait for a measurement of a user's bytes. The server waits 0.8 seconds for its answer.
const MEASUREMENT_WAIT_MAX: Duration = Duration::from_millis(200);

/// Answers until the future is dropped. Reads nothing before the first question.
pub(super) async fn answer_grants(log: &Log, reports: &ReportList) {
    let mut incoming = reports.receive_questions(ROUND_QUESTIONS_MAX);
    let mut judge = None;
    let mut questions = vec![];
    while incoming
        .recv_many(&mut questions, ROUND_QUESTIONS_MAX)
        .await
        > 0
    {
        let judge = judge.get_or_insert_with(|| GrantsJudge::new(log));
        if let Err(error) = judge.answer(&mut questions).await {
            tracing::debug!(%error, "cannot read the grants of users");
        }
        for question in questions.drain(..) {
            question.respond.send(Err(Refusal::GrantsUnknown));
        }
    }
}

struct GrantsJudge {
    log: Log,
    users: Users,
    directory: View<DirectoryState>,
    owners: StreamOwners,
    /// The last change of the directory that `owners` has.
    listed: Option<Position>,
    stored: MeteredPool,
}

impl GrantsJudge {
    fn new(log: &Log) -> Self {
        let objects = Objects::new(log);
        Self {
            log: log.clone(),
            users: Users::of(&objects),
            directory: objects.host(StreamId::of_name(DirectoryState::KIND)),
            owners: StreamOwners::default(),
            listed: None,
            stored: MeteredPool::of_stored_bytes(&objects),
        }
    }

    /// Answers by a state that is newer than the questions (AUTH-41).
    async fn answer(&mut self, questions: &mut Vec<GrantsQuestion>) -> Result<(), PlayError> {
        let policy = self.users.read(|users| users.policy().clone()).await?;
        self.directory.sync().await?;
        let applied = self.directory.applied();
        let owners = &mut self.owners;
        if applied.is_none() || applied != self.listed {
            self.directory
                .read_local(|directory| owners.set_objects(directory))?;
            self.listed = applied;
        }

        let mut needs_names = false;
        for GrantsQuestion { user, streams, .. } in &*questions {
            let lacks_name =
                |owners: &StreamOwners| streams.iter().any(|it| owners.lacks_name(*it));
            needs_names |= lacks_name(owners)
                && owners.add_granted_names(&policy, user.as_str())
                && lacks_name(owners);
        }
        if needs_names {
            owners.add_names(self.log.stream_names().await);
        }

        let (owners, policy, stored) = (&*owners, &policy, &self.stored);
        let answers = questions.drain(..).map(|question| async move {
            let (user, access) = (question.user.as_str(), question.access);
            let allows = |stream: &StreamId| owners.allows(policy, user, access, *stream);
            let allowed: Vec<_> = question.streams.iter().map(allows).collect();

            let writes = access == StreamAccess::Write && allowed.contains(&true);
            let account = Account::of_user(user.into(), policy, None).filter(|_| writes);
            let checked = match account {
                Some(account) => stored.check(&account, MEASUREMENT_WAIT_MAX).await,
                None => Ok(()),
            };
            question.respond.send(match checked {
                Ok(()) => Ok(Reply::Layout(LayoutReply::Grants(allowed))),
                Err(refusal) => Err(Refusal::OverLimit {
                    why: refusal.to_string(),
                }),
            });
        });
        join_all(answers).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
