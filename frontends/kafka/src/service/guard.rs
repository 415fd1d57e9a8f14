//! The checks of which the rules for requests are made.
//!
//! - AUTH-13 A batch with the producer id of a transactional id is taken only from a client that
//!   may write with that transactional id.

use std::cell::Cell;

use milonga_frontend_server::login::Rights;
use milonga_objects::users::Operation::{self, AlterConfigs, Create, Read, Write};
use milonga_objects::users::{Resource, ResourceKind};
use milonga_store::feeds::may_read_source;
use milonga_store::namespace::Namespace;
use milonga_store::topics::config::settings::CHANGES;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::records::batch::BatchHeader;
use milonga_wire::Position;

use crate::protocol::messages::settings::{RESOURCE_GROUP, RESOURCE_TOPIC};
use crate::service::access::{Access, Permission, topic_named};

/// Checks permissions by this front end's copies, and notes if newer copies could matter.
pub(crate) struct AccessGuard<'a> {
    pub(crate) access: &'a Access,
    namespace: &'a Namespace,
    needs_sync: Cell<bool>,
    /// True if a failed check is a denial, which is audited.
    denies: bool,
    /// The outcome of every check that the client's rights pass.
    permitted: Permission,
}

impl<'a> AccessGuard<'a> {
    /// A guard whose failed checks refuse the client.
    pub(crate) fn new(access: &'a Access, namespace: &'a Namespace) -> Self {
        Self {
            access,
            namespace,
            needs_sync: Cell::new(false),
            denies: true,
            permitted: Ok(()),
        }
    }

    /// A guard that refuses even the permitted parts of a request, with `error`. So the rule of a
    /// request also makes its response if the user is beyond a limit.
    pub(crate) fn refusing(&self, error: KafkaError) -> Self {
        Self {
            permitted: Err(error),
            ..self.silent()
        }
    }

    /// A guard that audits nothing: for listings, and for checks that run again if they fail.
    pub(crate) fn silent(&self) -> Self {
        Self {
            denies: false,
            ..Self::new(self.access, self.namespace)
        }
    }

    /// The guard for the entries of a response. A client is denied only those that it has named.
    pub(crate) fn for_entries(&self, is_listing: bool) -> Self {
        Self {
            denies: self.denies && !is_listing,
            ..self.silent()
        }
    }

    /// True if a check has failed, or has met something that the copies do not know.
    pub(crate) fn needs_sync(&self) -> bool {
        self.needs_sync.get()
    }

    pub(crate) fn cluster(&self, operation: Operation) -> Permission {
        self.check(operation, Resource::CLUSTER, KafkaError::ClusterForbidden)
    }

    /// Checks the right to list users, or their grants or quotas (AUTH-37).
    pub(crate) fn users(&self, operation: Operation) -> Permission {
        self.cluster(operation)?;
        if self.access.rights().is_none_or(Rights::may_see_users) {
            return Ok(());
        }
        self.refuse(operation, Resource::CLUSTER, KafkaError::ClusterForbidden)
    }

    pub(crate) fn group(&self, operation: Operation, name: &str) -> Permission {
        let resource = Resource::named(ResourceKind::Group, name);
        self.check(operation, resource, KafkaError::GroupForbidden)
    }

    pub(crate) fn transaction(&self, operation: Operation, id: &str) -> Permission {
        let resource = Resource::named(ResourceKind::TransactionalId, id);
        self.check(operation, resource, KafkaError::TransactionForbidden)
    }

    pub(crate) fn topic(&self, operation: Operation, name: &str) -> Permission {
        self.check(operation, topic_named(name), KafkaError::TopicForbidden)
    }

    /// Checks the right to create a topic.
    pub(crate) fn new_topic(&self, name: &str) -> Permission {
        if self.access.may_create(name) {
            return self.permitted;
        }
        self.refuse(Create, topic_named(name), KafkaError::TopicForbidden)
    }

    /// Checks the right to a producer id without a transactional id.
    pub(crate) fn new_producer(&self) -> Permission {
        if self.access.may_produce() {
            return self.permitted;
        }
        let topics = Resource::Any(ResourceKind::Topic);
        self.refuse(Write, topics, KafkaError::ClusterForbidden)
    }

    /// An unknown id is refused here, since the handler might find it a moment later.
    pub(crate) fn keyed_topic(&self, operation: Operation, key: &TopicKey) -> Permission {
        match key {
            TopicKey::Name(name) => self.topic(operation, name),
            TopicKey::Id(_) => self.topic(operation, &self.find_topic(key)?.0),
        }
    }

    /// The name of a topic, and the position that created it.
    pub(crate) fn find_topic(&self, key: &TopicKey) -> Result<(String, Position), KafkaError> {
        self.note(self.namespace.read_stale(|catalog| {
            catalog
                .find_topic(key)
                .map(|(name, it)| (name.to_owned(), it.created))
        }))
    }

    /// Checks the right to the records of the topic that was `created` at a position (AUTH-14).
    pub(crate) fn records(&self, name: &str, created: Position) -> Permission {
        self.topic(Read, name)?;
        let found = self.namespace.topic(name, |it| {
            (it.created == created).then(|| it.settings.get(CHANGES).cloned())
        });
        // The topic was deleted meanwhile, and may have been a change feed.
        self.source(found.flatten().ok_or(KafkaError::NotReadable)?.as_deref())
    }

    /// Checks the right to read the source of a change feed, if the topic is one (AUTH-14).
    pub(crate) fn source(&self, source: Option<&str>) -> Permission {
        let refusal = KafkaError::TopicForbidden;
        let allows = |operation, it: Resource<'_>| self.check(operation, it, refusal).is_ok();
        let is_allowed = source.is_none_or(|it| may_read_source(it, allows));
        is_allowed.then_some(()).ok_or(refusal)
    }

    /// Checks the right to show or change the settings of a resource.
    pub(crate) fn settings(
        &self,
        operation: Operation,
        resource_type: i8,
        name: &str,
    ) -> Permission {
        match resource_type {
            RESOURCE_TOPIC if operation == AlterConfigs => {
                self.needs_sync.set(true);
                self.topic(operation, name)?;
                let source = self
                    .namespace
                    .topic(name, |it| it.settings.get(CHANGES).cloned());
                self.source(source.flatten().as_deref())
            }
            RESOURCE_TOPIC => self.topic(operation, name),
            RESOURCE_GROUP => self.group(operation, name),
            _ => self.cluster(operation),
        }
    }

    /// Checks the right to the producer id in a batch (AUTH-13).
    pub(crate) fn producer(&self, batch: &[u8]) -> Permission {
        let Some(header) = BatchHeader::parse(batch).filter(|it| it.producer >= 0) else {
            return Ok(());
        };
        match self
            .namespace
            .transactions
            .read_stale(|it| it.id_of(header.producer).cloned())
        {
            Some(id) => self.transaction(Write, &id),
            None if header.is_transactional() => self.note(Err(KafkaError::UnknownProducer)),
            None => Ok(()),
        }
    }

    fn check(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        refusal: KafkaError,
    ) -> Permission {
        if self.access.allows(operation, resource) {
            return self.permitted;
        }
        self.refuse(operation, resource, refusal)
    }

    fn refuse(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        refusal: KafkaError,
    ) -> Permission {
        if self.denies {
            self.access.deny(operation, resource);
        }
        self.note(Err(refusal))
    }

    fn note<T>(&self, outcome: Result<T, KafkaError>) -> Result<T, KafkaError> {
        outcome.inspect_err(|_| self.needs_sync.set(true))
    }
}
