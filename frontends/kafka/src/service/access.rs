//! The permissions of a client, with Kafka's errors and sets of operations.
//!
//! The methods `check_…` audit their refusals. The others only decide.

use milonga_frontend_server::login::{Principal, Rights};
use milonga_objects::limits::Account;
use milonga_objects::users::Operation::{
    Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs, IdempotentWrite,
    Read, Write,
};
use milonga_objects::users::{Operation, Resource, ResourceKind};
use milonga_store::topics::error::KafkaError;

use crate::state::acls::operation_code;

/// The outcome of a check of permissions.
pub(crate) type Permission = Result<(), KafkaError>;

/// The permissions with which a request is carried out.
#[derive(Clone)]
pub(crate) enum Access {
    /// Everything is permitted: to anonymous clients of an open port, and to the front end itself.
    Unrestricted,
    /// The client's grants or certificate decide.
    Limited(Rights),
}

impl From<Rights> for Access {
    fn from(rights: Rights) -> Self {
        if rights.is_admitted() && rights.client().principal == Principal::Anonymous {
            Self::Unrestricted
        } else {
            Self::Limited(rights)
        }
    }
}

impl Access {
    /// The rights of the client, if they are limited.
    pub(crate) fn rights(&self) -> Option<&Rights> {
        match self {
            Self::Unrestricted => None,
            Self::Limited(rights) => Some(rights),
        }
    }

    /// The name and the rights of the client, if it is a user.
    pub(crate) fn user(&self) -> Option<(&str, &Rights)> {
        let rights = self.rights()?;
        let principal = &rights.client().principal;
        matches!(principal, Principal::User(_)).then_some((principal.name()?, rights))
    }

    /// The account of the client, if it is a user with limits.
    pub(crate) fn account(&self) -> Option<Account> {
        self.rights()?.account()
    }

    pub(crate) fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.rights()
            .is_none_or(|it| it.allows(operation, resource))
    }

    /// Audits that the client is refused an operation.
    pub(crate) fn deny(&self, operation: Operation, resource: Resource<'_>) {
        if let Some(rights) = self.rights() {
            rights.deny(operation, resource);
        }
    }

    pub(crate) fn check_topic(&self, operation: Operation, name: &str) -> Permission {
        let is_allowed = self.require(operation, topic_named(name));
        is_allowed.then_some(()).ok_or(KafkaError::TopicForbidden)
    }

    pub(crate) fn check_group(&self, operation: Operation, name: &str) -> Permission {
        let is_allowed = self.require(operation, Resource::named(ResourceKind::Group, name));
        is_allowed.then_some(()).ok_or(KafkaError::GroupForbidden)
    }

    pub(crate) fn may_describe(&self, topic: &str) -> bool {
        self.allows(Describe, topic_named(topic))
    }

    pub(crate) fn may_write(&self, topic: &str) -> bool {
        self.allows(Write, topic_named(topic))
    }

    /// True if the client may get a producer id.
    pub(crate) fn may_produce(&self) -> bool {
        self.allows(Write, Resource::Any(ResourceKind::Topic))
            || self.allows(IdempotentWrite, Resource::CLUSTER)
    }

    pub(crate) fn may_create(&self, topic: &str) -> bool {
        self.allows(Create, Resource::CLUSTER) || self.allows(Create, topic_named(topic))
    }

    /// A certificate that names a topic cannot say more, so it also creates that on first use.
    pub(crate) fn may_create_on_use(&self, topic: &str) -> bool {
        self.may_create(topic) || (self.user().is_none() && self.may_write(topic))
    }

    pub(crate) fn may_delete_any_topic(&self) -> bool {
        self.allows(Delete, Resource::CLUSTER)
    }

    pub(crate) fn topic_operations(&self, name: &str) -> i32 {
        self.operations(&[Read, Write, Create, Delete, Alter], topic_named(name))
    }

    pub(crate) fn group_operations(&self, name: &str) -> i32 {
        self.operations(&[Read, Delete], Resource::named(ResourceKind::Group, name))
    }

    pub(crate) fn cluster_operations(&self) -> i32 {
        if !self.allows(Describe, Resource::CLUSTER) {
            return 0;
        }
        self.operations(
            &[Create, Alter, ClusterAction, IdempotentWrite],
            Resource::CLUSTER,
        )
    }

    fn require(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.rights()
            .is_none_or(|it| it.require(operation, resource))
    }

    /// A bit for each permitted operation, among a resource's `own` and those that all have.
    fn operations(&self, own: &[Operation], resource: Resource<'_>) -> i32 {
        own.iter()
            .chain(&[Describe, DescribeConfigs, AlterConfigs])
            .filter(|it| self.allows(**it, resource))
            .map(|it| 1 << operation_code(*it))
            .sum()
    }
}

pub(crate) fn topic_named(name: &str) -> Resource<'_> {
    Resource::named(ResourceKind::Topic, name)
}
