//! The permissions of a client. Pure.

use std::sync::Arc;

use milonga_frontend_server::roles::may_append;
use milonga_wire::{Caller, Role, StreamId};

/// The permissions with which a request is carried out.
#[derive(Clone)]
pub(crate) enum Access {
    /// Everything is permitted: to a client without a certificate, and to the front end itself.
    Unrestricted,
    /// The client's certificate decides.
    Certified {
        caller: Arc<Caller>,
        namespace: String,
    },
}

impl Access {
    /// The client, if its certificate is known.
    pub(crate) fn caller(&self) -> Option<&Caller> {
        match self {
            Self::Unrestricted => None,
            Self::Certified { caller, .. } => Some(caller),
        }
    }

    /// Checks whether the client may do what `role` permits.
    pub(crate) fn may(&self, role: Role) -> bool {
        self.caller().is_none_or(|caller| caller.may(role))
    }

    /// Checks whether the client may write to a topic. A certificate is limited to topics like to
    /// streams: by `NAME/TOPIC`.
    pub(crate) fn may_write(&self, topic: &str) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::Certified { caller, namespace } => {
                let stream = StreamId::of_text(&format!("{namespace}/{topic}"));
                may_append(caller, &[stream])
            }
        }
    }

    /// Checks whether the client may create, change and delete topics.
    pub(crate) fn may_manage(&self) -> bool {
        self.caller().is_none_or(Caller::may_resolve)
    }
}
