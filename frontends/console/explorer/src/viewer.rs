//! The things that a viewer may see, by the rules of the front ends (EXPLORE-1). Pure.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_frontend_server::login::{Principal, Rights, ServedData};
use milonga_objects::inspect::{Effect, Subject};
use milonga_objects::users::Operation::{Describe, DescribeConfigs, Read};
use milonga_objects::users::{
    Grantee, Operation, ROOT, Resource, ResourceKind, is_reserved_stream_name,
};
use milonga_wire::StreamId;

use crate::names::{NamedObject, ObjectScope};

#[derive(Clone)]
pub(crate) struct Viewer {
    /// `None` for a viewer that may see all but secrets.
    limits: Option<Rights>,
}

impl Viewer {
    pub(crate) const UNLIMITED: Self = Self { limits: None };

    /// `None` for a client that is not admitted.
    pub(crate) fn of(rights: &Rights) -> Option<Self> {
        let principal = &rights.client().principal;
        let sees_all = match principal {
            Principal::Anonymous => true,
            Principal::Member(caller) => caller.streams.is_empty(),
            Principal::User(_) => rights
                .policy()
                .users()
                .get(principal.name()?)?
                .roles
                .contains(ROOT),
        };
        rights.is_admitted().then(|| Self {
            limits: (!sees_all).then(|| rights.clone()),
        })
    }

    pub(crate) fn sees_all(&self) -> bool {
        self.limits.is_none()
    }

    /// The viewer as a client of the front end that serves an object. For a native object, which
    /// is granted as a whole, it has no limits. `None` if it can see nothing of the object.
    pub(crate) fn within(&self, object: &NamedObject) -> Option<Self> {
        let Some(rights) = &self.limits else {
            return Some(Self::UNLIMITED);
        };
        let serving = |data| {
            Some(Self {
                limits: Some(rights.serving(data)),
            })
        };
        let stream = object.entry.stream;
        match &object.scope {
            ObjectScope::Native => {
                let is_granted = self.may(Read, ResourceKind::Object, &object.name);
                (is_granted || self.certifies(stream)).then_some(Self::UNLIMITED)
            }
            ObjectScope::Keyspace => serving(ServedData::Keyspace(stream, object.name.clone()))
                .filter(|it| it.allows(Read, Resource::Any(ResourceKind::Key))),
            ObjectScope::Namespace(name) => serving(ServedData::Topics(name.clone())),
            ObjectScope::Topic {
                namespace, topic, ..
            } => serving(ServedData::Topics(namespace.clone())).filter(|it| it.sees_topic(topic)),
            ObjectScope::Internal => None,
        }
    }

    pub(crate) fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.limits
            .as_ref()
            .is_none_or(|it| it.allows(operation, resource))
    }

    pub(crate) fn may(&self, operation: Operation, kind: ResourceKind, name: &str) -> bool {
        self.allows(operation, Resource::named(kind, name))
    }

    pub(crate) fn sees_topic(&self, name: &str) -> bool {
        self.may(Describe, ResourceKind::Topic, name)
    }

    pub(crate) fn sees_group(&self, name: &str) -> bool {
        self.may(Describe, ResourceKind::Group, name)
    }

    pub(crate) fn sees_key(&self, key: &[u8]) -> bool {
        self.allows(Read, Resource::Named(ResourceKind::Key, key))
    }

    pub(crate) fn sees_keys(&self, start: &[u8], end: Option<&[u8]>) -> bool {
        self.allows(Read, Resource::Range(ResourceKind::Key, start, end))
    }

    /// True if it may read all keys of a lease. One without keys may be any client's.
    pub(crate) fn sees_lease(&self, keys: &BTreeSet<Bytes>) -> bool {
        let Some((first, last)) = keys.first().zip(keys.last()) else {
            return self.sees_keys(&[], None);
        };
        self.sees_keys(first, Some(last)) && self.sees_key(last)
            || keys.iter().all(|key| self.sees_key(key))
    }

    /// The keys at which its rights may change. A scan jumps over hidden keys to the next of these.
    pub(crate) fn key_boundaries(&self) -> BTreeSet<Vec<u8>> {
        let Some(rights) = &self.limits else {
            return BTreeSet::new();
        };
        let policy = rights.policy();
        let user = rights
            .client()
            .principal
            .name()
            .and_then(|it| policy.users().get(it));

        let roles = user
            .iter()
            .flat_map(|it| &it.roles)
            .filter_map(|it| policy.roles().get(it));
        let sets = roles
            .chain(user.map(|it| &it.grants))
            .chain(policy.grants_of(&Grantee::AllUsers));
        let grants = sets
            .flat_map(|it| it.all())
            .map(|grant| grant.split_keyspace().1)
            .filter(|grant| grant.kind == ResourceKind::Key);
        let bounds = grants.flat_map(|grant| {
            let (start, end) = grant.pattern.bounds();
            end.into_iter().chain([start.to_vec()])
        });
        bounds.collect()
    }

    /// True if it may know about an object as a whole, such as its size.
    pub(crate) fn sees_whole(&self, object: &NamedObject) -> bool {
        self.within(object)
            .is_some_and(|it| it.sees_effect(object, &Effect::default()))
    }

    /// True if the viewer may see `effect`. Call it on the result of [`Viewer::within`].
    pub(crate) fn sees_effect(&self, object: &NamedObject, effect: &Effect) -> bool {
        match (&effect.subject, &object.scope) {
            (_, ObjectScope::Topic { topic, .. }) => {
                effect.value.is_none() || self.may(Read, ResourceKind::Topic, topic)
            }
            (Subject::Key(key), _) => self.sees_key(key),
            (Subject::Keys(start, end), _) => self.sees_keys(start, end.as_deref()),
            (Subject::Topic(name), _) => self.sees_topic(name),
            (Subject::TopicSettings(name), _) => {
                self.may(DescribeConfigs, ResourceKind::Topic, name)
            }
            (Subject::Group(name), _) => self.sees_group(name),
            (Subject::GroupOffset(group, topic), _) => {
                self.sees_group(group) && self.sees_topic(topic)
            }
            (Subject::TransactionalId(id), _) => {
                self.may(Describe, ResourceKind::TransactionalId, id)
            }
            (Subject::Whole | Subject::Lease(_), ObjectScope::Keyspace) => {
                self.sees_keys(&[], None)
            }
            (Subject::Whole | Subject::Lease(_) | Subject::Object(_), _) => self.sees_all(),
        }
    }

    /// For a stream that belongs to no object, with its registered name (AUTH-34).
    pub(crate) fn may_use_stream(
        &self,
        operation: Operation,
        stream: StreamId,
        name: Option<&str>,
    ) -> bool {
        if self.sees_all() || stream == StreamId::NONE {
            return self.allows(operation, Resource::Range(ResourceKind::Stream, &[], None));
        }
        let name =
            name.filter(|it| StreamId::of_name(it) == stream && !is_reserved_stream_name(it));
        !stream.is_secret()
            && (self.certifies(stream)
                || name.is_some_and(|it| self.may(operation, ResourceKind::Stream, it)))
    }

    /// True if it has a certificate that names the stream.
    fn certifies(&self, stream: StreamId) -> bool {
        let principal = self.limits.as_ref().map(|it| &it.client().principal);
        matches!(principal, Some(Principal::Member(caller)) if caller.may_write_to(stream))
    }
}
