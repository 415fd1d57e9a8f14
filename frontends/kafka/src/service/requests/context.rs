//! The surroundings of a request: the services that carry it out, and the client that sent it.

use crate::service::access::Access;
use crate::service::services::Services;

/// The first argument of every handler.
#[derive(Clone, Copy)]
pub(crate) struct RequestContext<'a> {
    pub(crate) services: &'a Services,
    pub(crate) access: &'a Access,
    /// The client's `client.id`.
    pub(crate) client_id: &'a str,
    /// The client's address.
    pub(crate) host: &'a str,
    /// Tells the client's connection from all others.
    pub(crate) connection: u64,
    /// True for clients built on librdkafka. They may wait forever for a group coordinator that is
    /// no longer listed.
    pub(crate) is_librdkafka: bool,
}
