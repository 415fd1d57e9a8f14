//! The share of a full disk's reserve that one front end spends on sessions (AUTH-8). Pure.
//!
//! All logins of a user then share one token, so they cost about one record a minute.

use std::collections::BTreeMap;

use milonga_objects::users::TokenDigest;

/// Records for one user, and for all. Tokens that are not shared get only the first half of each.
pub(super) const USER_RECORDS_MAX: usize = 512;
const RECORDS_MAX: usize = 4_096;

/// The use of the reserve since the disks last had room.
#[derive(Default)]
pub(super) struct ReserveBudget {
    users: BTreeMap<String, UserShare>,
    records: usize,
}

#[derive(Default)]
struct UserShare {
    token: Option<(String, TokenDigest)>,
    records: usize,
}

impl ReserveBudget {
    /// The token that the logins of a user share. Its session may have ended, or never begun.
    pub(super) fn shared_token(&self, user: &str) -> Option<String> {
        let (token, _) = self.users.get(user)?.token.as_ref()?;
        Some(token.clone())
    }

    pub(super) fn share_token(&mut self, user: &str, token: String, digest: TokenDigest) {
        self.users.entry(user.to_owned()).or_default().token = Some((token, digest));
    }

    /// Counts a record for a token, if it may be written. An admin's shared token always may.
    pub(super) fn charge(&mut self, user: &str, token: &TokenDigest, is_admin: bool) -> bool {
        let own = self.users.entry(user.to_owned()).or_default();
        let shared = own.token.as_ref();
        let is_shared = shared.is_some_and(|(_, digest)| digest == token);
        if is_shared && is_admin {
            return true;
        }

        let divisor = if is_shared { 1 } else { 2 };
        let fits = own.records < USER_RECORDS_MAX / divisor && self.records < RECORDS_MAX / divisor;
        if fits {
            own.records += 1;
            self.records += 1;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// AUTH-8.
    #[test]
    fn all_users_together_have_a_limit_that_locks_no_admin_out() {
        let mut budget = ReserveBudget::default();
        let token = [1; 32];
        let mut spend = |user: &str, is_admin| {
            budget.share_token(user, "shared".to_owned(), token);
            let tries = 0..=USER_RECORDS_MAX;
            tries
                .filter(|_| budget.charge(user, &token, is_admin))
                .count()
        };

        let spent: Vec<_> = (0..10).map(|it| spend(&it.to_string(), false)).collect();

        assert_eq!(spent[0], USER_RECORDS_MAX);
        assert_eq!(spent.iter().sum::<usize>(), RECORDS_MAX);
        assert_eq!(spend("root", true), USER_RECORDS_MAX + 1);
    }
}
