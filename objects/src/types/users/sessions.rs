//! The sessions behind tokens. They are in the log, so a token holds at every front end. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

/// Sessions of one user, and of all. Beyond that the least recently used one ends, and its client
/// logs in again.
pub(super) const USER_SESSIONS_MAX: usize = 10_000;
const SESSIONS_MAX: usize = 100_000;

/// The SHA-256 of a token.
pub type TokenDigest = [u8; 32];

/// A login for which a token stands.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct LoginSession {
    /// Name of the user.
    pub user: String,
    /// [`super::User::password_set`] at the login.
    pub password_set: Position,
    /// Position of the last use that was noted.
    pub used: Position,
}

type ByLastUse = BTreeSet<(Position, TokenDigest)>;

#[derive(Debug, Default, PartialEq)]
pub(super) struct SessionTable {
    sessions: BTreeMap<TokenDigest, LoginSession>,
    by_use: ByLastUse,
    by_user: BTreeMap<String, ByLastUse>,
}

impl SessionTable {
    pub(super) fn find(&self, token: &TokenDigest) -> Option<&LoginSession> {
        self.sessions.get(token)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&TokenDigest, &LoginSession)> {
        self.sessions.iter()
    }

    pub(super) fn insert(&mut self, token: TokenDigest, session: LoginSession) {
        self.remove(token);
        let own = self
            .by_user
            .get(&session.user)
            .filter(|it| it.len() >= USER_SESSIONS_MAX);
        let full = own.or(Some(&self.by_use).filter(|it| it.len() >= SESSIONS_MAX));
        if let Some(&(_, oldest)) = full.and_then(BTreeSet::first) {
            self.remove(oldest);
        }

        let used = (session.used, token);
        self.by_use.insert(used);
        self.by_user
            .entry(session.user.clone())
            .or_default()
            .insert(used);
        self.sessions.insert(token, session);
    }

    pub(super) fn renew(&mut self, token: TokenDigest, used: Position) {
        if let Some(session) = self.remove(token) {
            self.insert(token, LoginSession { used, ..session });
        }
    }

    pub(super) fn uses(&self) -> Option<Range<Position>> {
        Some(self.by_use.first()?.0..self.by_use.last()?.0.next())
    }

    pub(super) fn remove_below(&mut self, end: Position) {
        while let Some(&(_, token)) = self.by_use.first().filter(|(used, _)| *used < end) {
            self.remove(token);
        }
    }

    fn remove(&mut self, token: TokenDigest) -> Option<LoginSession> {
        let session = self.sessions.remove(&token)?;
        let used = (session.used, token);
        self.by_use.remove(&used);
        let own = self.by_user.get_mut(&session.user)?;
        own.remove(&used);
        if own.is_empty() {
            self.by_user.remove(&session.user);
        }
        Some(session)
    }
}
