//! The sessions of browsers. Pure.
//!
//! They are not the log's tokens, with which a client can write: a browser sends its cookies to
//! every port of a host. They live in memory, and end with the console.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_frontend_server::login::Principal;
use milonga_host::Moment;
use milonga_objects::users::AccessPolicy;
use milonga_wire::Position;
use ring::digest::{SHA256, digest};

const LIFETIME: Duration = Duration::from_hours(12);
/// An open page keeps its session in use.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
const SESSIONS_MAX: usize = 10_000;
/// A further login ends the user's least recently used session, and never that of another user.
pub(crate) const USER_SESSIONS_MAX: usize = 32;

/// The proof that a browser has given a user's password.
#[derive(Clone, Debug)]
pub(crate) struct BrowserLogin {
    pub(crate) principal: Principal,
    /// The position that set the password.
    pub(crate) password_set: Option<Position>,
}

impl BrowserLogin {
    /// False once the user is removed, or has another password (AUTH-3).
    pub(crate) fn holds_under(&self, policy: &AccessPolicy) -> bool {
        let user = self.principal.name().and_then(|it| policy.users().get(it));
        user.is_some_and(|it| Some(it.password_set) == self.password_set)
    }
}

struct BrowserSession {
    login: BrowserLogin,
    begun: Moment,
    used: Moment,
}

impl BrowserSession {
    fn is_live(&self, now: Moment) -> bool {
        now.since(self.begun) < LIFETIME && now.since(self.used) < IDLE_MAX
    }
}

/// Sessions by the hashes of their secrets, so that the time of a lookup reveals no secret.
#[derive(Default)]
pub(crate) struct BrowserSessions(BTreeMap<Vec<u8>, BrowserSession>);

impl BrowserSessions {
    /// Returns false if there is no room.
    pub(crate) fn begin(&mut self, secret: &str, login: BrowserLogin, now: Moment) -> bool {
        self.0.retain(|_, it| it.is_live(now));
        let name = login.principal.name();
        let own = self
            .0
            .iter()
            .filter(|(_, it)| it.login.principal.name() == name);
        if own.clone().count() >= USER_SESSIONS_MAX
            && let Some((oldest, _)) = own.min_by_key(|(_, it)| it.used)
        {
            self.0.remove(&oldest.clone());
        }

        if self.0.len() >= SESSIONS_MAX {
            return false;
        }
        let session = BrowserSession {
            login,
            begun: now,
            used: now,
        };
        self.0.insert(hash(secret), session);
        true
    }

    /// Finds a live session, and notes its use.
    pub(crate) fn resume(&mut self, secret: &str, now: Moment) -> Option<BrowserLogin> {
        let session = self.0.get_mut(&hash(secret)).filter(|it| it.is_live(now))?;
        session.used = now;
        Some(session.login.clone())
    }

    pub(crate) fn end(&mut self, secret: &str) {
        self.0.remove(&hash(secret));
    }
}

fn hash(secret: &str) -> Vec<u8> {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A page that is left open must not keep a login alive without end.
    #[tokio::test]
    async fn a_session_ends_when_it_is_idle_or_old() {
        let start = milonga_host::Clock::real().now();
        let mut sessions = BrowserSessions::default();
        let login = BrowserLogin {
            principal: Principal::Anonymous,
            password_set: None,
        };
        sessions.begin("idle", login.clone(), start);
        sessions.begin("busy", login, start);

        let uses = (1..100)
            .map(|count| start.plus(IDLE_MAX / 2 * count))
            .take_while(|now| sessions.resume("busy", *now).is_some());

        assert_eq!(uses.count(), 23);
        assert!(sessions.resume("idle", start.plus(IDLE_MAX)).is_none());
    }
}
