//! Writes sessions to the log, and ends those that are not used.
//!
//! - AUTH-7 No wall clock decides whether a token holds. Its end is written to the log, so that a
//!   restart does not bring it back.
//! - AUTH-8 Logins go on while a full disk has a reserve. Users without the role `root` take only
//!   a fixed number of records from it at each front end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use milonga_client::Unavailable;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::users::{LoginSession, ROOT, TokenDigest, Users, UsersState, UsersUpdate};
use milonga_objects::{DecideError, PlayError, UpdateError};
use milonga_wire::{Position, Refusal, SpaceClass};

use super::error::LoginError;
use super::requirement::LoginRequirement;
use super::reserve::ReserveBudget;
use super::session_ages::{MARK_EVERY, MARKED_AGE_MAX, SessionAges};

pub(super) struct SessionTracker {
    users: Users,
    ages: Mutex<SessionAges>,
    /// [`SessionAges::recent_from`] for requests, which take no lock. Without one it lies above all
    /// positions.
    recent_from: AtomicU64,
    pub(super) budget: Mutex<ReserveBudget>,
}

impl SessionTracker {
    /// Ends unused sessions in the background, until the result is dropped. Each round also stores
    /// the `requirement`, if that is still to be done.
    pub(super) fn start(users: &Users, requirement: LoginRequirement) -> Arc<Self> {
        let tracker = Arc::new(Self {
            users: users.clone(),
            ages: Mutex::default(),
            recent_from: AtomicU64::new(u64::MAX),
            budget: Mutex::default(),
        });

        let weak = Arc::downgrade(&tracker);
        let clock = users.log().host().clock.clone();
        users
            .log()
            .host()
            .tasks
            .spawn_essential("expiry of sessions", async move {
                loop {
                    Box::pin(requirement.store()).await;
                    clock.sleep(MARK_EVERY).await;
                    let Some(tracker) = weak.upgrade() else {
                        return;
                    };
                    let ended = clock.within(MARK_EVERY, Box::pin(tracker.end_unused()));
                    if let Ok(Err(error)) = ended.await {
                        tracing::debug!(%error, "unused sessions are ended later");
                    }
                    tracker.publish(&tracker.ages.lock());
                }
            });
        tracker
    }

    /// True if a use of the session need not be noted.
    pub(super) fn is_recent(&self, session: &LoginSession) -> bool {
        session.used.0 >= self.recent_from.load(Ordering::Relaxed)
    }

    /// Brings the ages up to date. Returns the position below which a last use is too long ago.
    pub(super) async fn observe(&self) -> Result<Position, PlayError> {
        let needs_mark = self.ages.lock().needs_mark(self.now());
        if needs_mark {
            let uses = self
                .users
                .read_within(MARKED_AGE_MAX, UsersState::session_uses);
            let end = Box::pin(uses).await?.map_or(Position::FIRST, |it| it.end);
            let mut ages = self.ages.lock();
            ages.mark(self.now(), end);
            self.publish(&ages);
        }
        Ok(self.ages.lock().ended_below(self.now()))
    }

    /// Begins or renews a session, outside the reserve.
    pub(super) async fn write(&self, update: &UsersUpdate) -> Result<(), LoginError> {
        let (_, outcome) = self.users.update(update).await?;
        *self.budget.lock() = ReserveBudget::default();
        outcome.map_err(|_| LoginError::Invalid)
    }

    /// Repeats a write that a full disk has `refused`, if the user's share of the reserve allows.
    pub(super) async fn write_in_reserve(
        &self,
        (user, token): (&str, &TokenDigest),
        update: &UsersUpdate,
        refused: LoginError,
    ) -> Result<(), LoginError> {
        let is_admin = self.users.read_local(|it| {
            let found = it.policy().users().get(user);
            found.is_some_and(|it| it.roles.contains(ROOT))
        })?;

        // Before the append, which may take place although the client leaves.
        if !self.budget.lock().charge(user, token, is_admin) {
            return Err(refused);
        }

        let records = [self.users.record(update).map_err(DecideError::from)?];
        let mut results = self.users.update_batch(&records, SpaceClass::Reserve).await;
        let (_, outcome) = results.pop().expect("each record has a result")?;
        outcome.map_err(|_| LoginError::Invalid)
    }

    /// Notes a use of a session.
    pub(super) async fn renew(&self, user: &str, token: TokenDigest) -> Result<(), LoginError> {
        let update = UsersUpdate::RenewSession(token);
        match self.write(&update).await {
            Err(error) if is_disk_full(&error) => {
                Box::pin(self.write_in_reserve((user, &token), &update, error)).await
            }
            outcome => outcome,
        }
    }

    async fn end_unused(&self) -> Result<(), LoginError> {
        let below = self.observe().await?;
        let uses = self.users.read_local(UsersState::session_uses)?;
        if uses.is_some_and(|it| it.start < below) {
            let _ = self.users.update(&UsersUpdate::EndSessions(below)).await?;
        }
        Ok(())
    }

    fn publish(&self, ages: &SessionAges) {
        let from = ages.recent_from(self.now()).map_or(u64::MAX, |it| it.0);
        self.recent_from.store(from, Ordering::Relaxed);
    }

    fn now(&self) -> Moment {
        self.users.log().host().clock.now()
    }
}

pub(super) fn is_disk_full(error: &LoginError) -> bool {
    matches!(
        error,
        LoginError::Unsaved(DecideError::Update(UpdateError::NotAppended(
            Unavailable::Refused(_, Refusal::DiskFull)
        )))
    )
}
