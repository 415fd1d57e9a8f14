//! The context of a request: the log, and the client's certificate.

use std::sync::Arc;

use axum::Extension;
use milonga_client::Log;
use milonga_frontend_server::request_memory::RequestMemory;
use milonga_frontend_server::roles::may_append;
use milonga_objects::{Cursors, Objects};
use milonga_wire::{Caller, StreamId};

use super::shared_tail::SharedTail;
use super::stream_names::StreamNames;
use crate::protocol::error::ApiError;

/// The identity in a client's certificate. Without one, it may do what the front end may.
pub(super) type Client = Option<Extension<Arc<Caller>>>;

/// The state that all requests share.
#[derive(Clone)]
pub(super) struct LogApi {
    pub(super) log: Log,
    pub(super) cursors: Cursors,
    pub(super) names: Arc<StreamNames>,
    pub(super) tail: Arc<SharedTail>,
    pub(super) memory: RequestMemory,
}

impl LogApi {
    pub(super) fn new(log: &Log, memory: &RequestMemory) -> Self {
        Self {
            log: log.clone(),
            cursors: Cursors::of(&Objects::new(log)),
            names: Arc::new(StreamNames::new(log)),
            tail: Arc::default(),
            memory: memory.clone(),
        }
    }
}

/// Refuses a client whose certificate does not permit to write to `streams`.
pub(super) fn check_writer(client: &Client, streams: &[StreamId]) -> Result<(), ApiError> {
    match client {
        Some(caller) if !may_append(caller, streams) => {
            Err(ApiError::MayNotWrite(caller.name.clone()))
        }
        Some(_) | None => Ok(()),
    }
}
