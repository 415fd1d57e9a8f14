//! The viewers who may ask for changes at all (CONSOLE-5). Pure.

use milonga_frontend_server::login::{Principal, Rights};
use milonga_objects::users::Operation::{AlterConfigs, Create, Read, Write};
use milonga_objects::users::ResourceKind::{Cluster, Group, Key, Topic};
use milonga_objects::users::{Resource, role_allows};

use super::error::ChangeError;

/// The viewers who may change data through a console, as far as their grants allow.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ChangePolicy {
    /// None: the console only reads.
    None,
    /// Those with a login or a certificate. A proxy or a tunnel makes any visitor look local, so
    /// being local is not enough.
    #[default]
    Users,
    /// Also anonymous viewers, where those are admitted.
    All,
}

impl ChangePolicy {
    pub(crate) fn check(self, viewer: &Principal, is_mirror: bool) -> Result<(), ChangeError> {
        match (self, viewer) {
            (Self::None, _) => Err(ChangeError::ReadOnly),
            _ if is_mirror => Err(ChangeError::Mirror),
            (Self::Users, Principal::Anonymous) => Err(ChangeError::Anonymous),
            (Self::Users | Self::All, _) => Ok(()),
        }
    }
}

/// The actions for which a viewer has any grant. Pages offer no others.
pub(crate) fn offered_actions(rights: &Rights) -> Vec<&'static str> {
    let may = |operation, kind| match &rights.client().principal {
        // The limits of a certificate depend on the namespace.
        Principal::Member(caller) => role_allows(caller, operation, Resource::Any(kind)),
        Principal::Anonymous | Principal::User(_) => rights.allows(operation, Resource::Any(kind)),
    };
    let actions = [
        ("send-record", may(Write, Topic)),
        ("create-topic", may(Create, Topic) || may(Create, Cluster)),
        ("set-setting", may(AlterConfigs, Topic)),
        ("reset-group", may(Read, Group)),
        ("write-key", may(Write, Key)),
    ];
    actions
        .into_iter()
        .filter_map(|(name, is_offered)| is_offered.then_some(name))
        .collect()
}
