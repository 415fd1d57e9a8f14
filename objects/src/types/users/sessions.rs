//! The sessions behind tokens. They are in the log, so a token holds at every front end. Pure.

use std::collections::{BTreeMap, BTreeSet};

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
    /// The last use that was noted, in milliseconds since 1970.
    pub used_ms: u64,
}

type ByLastUse = BTreeSet<(u64, TokenDigest)>;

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
        let used = (session.used_ms, token);
        self.by_use.insert(used);
        self.by_user
            .entry(session.user.clone())
            .or_default()
            .insert(used);
        self.sessions.insert(token, session);
    }

    pub(super) fn renew(&mut self, token: TokenDigest, used_ms: u64) {
        if let Some(session) = self.remove(token) {
            self.insert(token, LoginSession { used_ms, ..session });
        }
    }

    fn remove(&mut self, token: TokenDigest) -> Option<LoginSession> {
        let session = self.sessions.remove(&token)?;
        let used = (session.used_ms, token);
        self.by_use.remove(&used);
        let own = self.by_user.get_mut(&session.user)?;
        own.remove(&used);
        if own.is_empty() {
            self.by_user.remove(&session.user);
        }
        Some(session)
    }
}
