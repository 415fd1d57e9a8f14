//! The keyspaces of users, and the grants that hold in each. Pure.
//!
//! - AUTH-44 A grant on keys that names no keyspace holds in the own keyspace of its user alone.
//!   For a user without one, it holds in all keyspaces that were never a user's own.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::grants::{Grant, NamePattern, ResourceKind};

/// The keyspace of front ends that are given no other. Change feeds read this one. It is never a
/// user's own.
pub const DEFAULT_KEYSPACE: &str = "etcd";

/// Ends the name of a keyspace in the names of [`ResourceKind::KeyOfKeyspace`].
const SEPARATOR: u8 = 0;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct KeyspaceTable {
    pub(super) of_user: BTreeMap<String, String>,
    /// A keyspace stays here after the removal of its last user, which must not open its keys.
    pub(super) owned: BTreeSet<String>,
}

impl KeyspaceTable {
    pub(super) fn add(&mut self, user: String, keyspace: String) {
        if keyspace != DEFAULT_KEYSPACE {
            self.owned.insert(keyspace.clone());
        }
        self.of_user.insert(user, keyspace);
    }

    /// AUTH-44.
    pub(super) fn has_plain_grants(&self, user: &str, keyspace: &str) -> bool {
        match self.of_user.get(user) {
            Some(own) => own == keyspace,
            None => !self.owned.contains(keyspace),
        }
    }
}

/// The name of `key` among those of [`ResourceKind::KeyOfKeyspace`].
pub(super) fn qualified(keyspace: &str, key: &[u8]) -> Vec<u8> {
    [keyspace.as_bytes(), &[SEPARATOR], key].concat()
}

/// Like [`qualified`], for the end of a range. Without one, it ends with the keyspace.
pub(super) fn qualified_end(keyspace: &str, end: Option<&[u8]>) -> Vec<u8> {
    let after_all = || [keyspace.as_bytes(), &[SEPARATOR + 1]].concat();
    end.map_or_else(after_all, |end| qualified(keyspace, end))
}

impl Grant {
    /// The same grant on keys for `keyspace` alone. Other grants stay as they are.
    pub fn in_keyspace(self, keyspace: &str) -> Self {
        if self.kind != ResourceKind::Key {
            return self;
        }
        let pattern = match &self.pattern {
            NamePattern::Name(key) => NamePattern::Name(qualified(keyspace, key)),
            NamePattern::Prefix(prefix) => NamePattern::Prefix(qualified(keyspace, prefix)),
            NamePattern::Range(start, end) => NamePattern::Range(
                qualified(keyspace, start),
                Some(qualified_end(keyspace, end.as_deref())),
            ),
        };
        Self {
            kind: ResourceKind::KeyOfKeyspace,
            pattern,
            ..self
        }
    }

    /// The keyspace that it names, if any, and the grant before [`Self::in_keyspace`].
    pub fn split_keyspace(&self) -> (Option<String>, Self) {
        let split = |name: &[u8]| {
            let at = name.iter().position(|byte| *byte == SEPARATOR)?;
            let keyspace = String::from_utf8_lossy(&name[..at]).into_owned();
            Some((keyspace, name[at + 1..].to_vec()))
        };
        let parts = (self.kind == ResourceKind::KeyOfKeyspace).then(|| match &self.pattern {
            NamePattern::Name(name) => split(name).map(|(of, key)| (of, NamePattern::Name(key))),
            NamePattern::Prefix(name) => {
                split(name).map(|(of, key)| (of, NamePattern::Prefix(key)))
            }
            NamePattern::Range(start, end) => {
                let end = end.as_deref().and_then(split).map(|(_, key)| key);
                split(start).map(|(of, key)| (of, NamePattern::Range(key, end)))
            }
        });

        let Some((keyspace, pattern)) = parts.flatten() else {
            return (None, self.clone());
        };
        let plain = Self {
            kind: ResourceKind::Key,
            pattern,
            ..self.clone()
        };
        (Some(keyspace), plain)
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::Position;

    use super::*;
    use crate::users::Operation::{All, Read};
    use crate::users::{
        AccessPolicy, Effect, Grantee, PolicyChange, Resource, UsersState, UsersUpdate,
    };
    use crate::{ImageReader, ImageWriter, Object};

    const KEYSPACES: [&str; 4] = [DEFAULT_KEYSPACE, "port", "a", "ab"];

    fn on_keys(prefix: &str) -> Grant {
        Grant::allow(All, ResourceKind::Key, NamePattern::Prefix(prefix.into()))
    }

    fn granting(grantee: Grantee, grant: Grant) -> PolicyChange {
        PolicyChange::ChangeGrants {
            grantee,
            revoked: BTreeSet::new(),
            granted: [grant].into(),
        }
    }

    /// `ann` has the keyspace `a`, `abe` had `ab`, and `bob` has none. It has passed a snapshot.
    fn policy_after<const N: usize>(changes: [PolicyChange; N]) -> AccessPolicy {
        let mut state = UsersState::default();
        let add = |user: &str, own: &str| PolicyChange::AddUserIn(user.into(), vec![], own.into());
        let users = [
            add("ann", "a"),
            add("abe", "ab"),
            PolicyChange::RemoveUser("abe".into()),
            PolicyChange::EnsureUser("abe".into()),
            PolicyChange::EnsureUser("bob".into()),
        ];
        for change in users.into_iter().chain(changes) {
            state
                .apply(Position(1), UsersUpdate::Change(change))
                .unwrap();
        }

        let mut image = ImageWriter::default();
        state.snapshot(&mut image);
        let restored = UsersState::restore(&mut ImageReader::new(image.finish().0)).unwrap();
        AccessPolicy::clone(restored.policy())
    }

    fn readable(policy: &AccessPolicy, user: &str, keys: Resource<'_>) -> Vec<&'static str> {
        let allows = |keyspace: &&str| policy.allows_in(keyspace, (user, None), Read, keys);
        KEYSPACES.into_iter().filter(allows).collect()
    }

    /// AUTH-44.
    #[test]
    fn a_grant_without_a_keyspace_reaches_none_of_another_user() {
        let policy = policy_after([granting(Grantee::AllUsers, on_keys(""))]);
        let key = Resource::named(ResourceKind::Key, "k");

        assert_eq!(readable(&policy, "ann", key), ["a"]);
        assert_eq!(readable(&policy, "bob", key), [DEFAULT_KEYSPACE, "port"]);
        assert_eq!(readable(&policy, "abe", key), [DEFAULT_KEYSPACE, "port"]);
        assert!(!policy.administers("a", ("ann", None)));
    }

    #[test]
    fn a_grant_with_a_keyspace_holds_there_alone_unless_it_is_denied() {
        let denial = Grant {
            effect: Effect::Deny,
            ..on_keys("secret")
        };
        let policy = policy_after([
            granting(Grantee::User("bob".into()), on_keys("").in_keyspace("a")),
            granting(Grantee::User("ann".into()), on_keys("").in_keyspace("a")),
            granting(Grantee::User("ann".into()), denial),
            granting(Grantee::User("abe".into()), on_keys("k").in_keyspace("ab")),
        ]);
        let all = Resource::Range(ResourceKind::Key, &[], None);
        let key = Resource::named(ResourceKind::Key, "k1");

        assert_eq!(readable(&policy, "bob", all), ["a"]);
        assert!(
            readable(&policy, "ann", all).is_empty() && readable(&policy, "abe", all).is_empty()
        );
        assert_eq!(readable(&policy, "ann", key), ["a"]);
        assert_eq!(readable(&policy, "abe", key), ["ab"]);
        assert_eq!(
            readable(&policy, "abe", Resource::Any(ResourceKind::Key)),
            ["ab"]
        );
        let admins = [("a", "bob"), ("ab", "bob"), ("ab", "abe")];
        let admins = admins.map(|(keyspace, user)| policy.administers(keyspace, (user, None)));
        assert_eq!(admins, [true, false, false]);
    }

    #[test]
    fn a_grant_tells_its_keyspace() {
        let ranges = [None, Some(b"z".to_vec())].map(|end| NamePattern::Range(vec![0], end));
        for pattern in ranges.into_iter().chain([NamePattern::Name(vec![0, 1])]) {
            let plain = Grant::allow(Read, ResourceKind::Key, pattern);
            let split = plain.clone().in_keyspace("a").split_keyspace();
            assert_eq!(split, (Some("a".to_owned()), plain));
        }
    }
}
