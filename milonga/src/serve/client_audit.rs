//! Audits the clients that talk to the log's servers, and so pass no front end.
//!
//! A server sees the streams that it refuses, by their ids. A log unit also sees each record that
//! changes the users, whichever program appends it. It cannot tell whether replay will accept that.

use std::collections::BTreeSet;
use std::sync::Arc;

use milonga_client::{Entry, EntryKind};
use milonga_frontend_server::login::audit::{AuditEvent, describe};
use milonga_frontend_server::login::{Auditor, Denial};
use milonga_host::net::NetworkRequest;
use milonga_host::{Responder, Service};
use milonga_objects::limits::Limit;
use milonga_objects::users::{Operation, PolicyChange, Resource, ResourceKind, UsersState};
use milonga_wire::{
    BatchSlice, Caller, Refusal, Request, StreamAccess, StreamId, UnitRequest, WriteKind,
};

/// A server whose denials and changes of users go to an auditor.
pub(super) struct ClientAudit {
    service: Arc<dyn Service>,
    auditor: Arc<Auditor>,
    users: StreamId,
}

impl ClientAudit {
    pub(super) fn new(service: Arc<dyn Service>, auditor: Arc<Auditor>) -> Self {
        Self {
            service,
            auditor,
            users: UsersState::stream(),
        }
    }

    fn audit_denial(&self, caller: &Caller, request: &Request, respond: Responder) -> Responder {
        let (access, streams) = request.needed_streams();
        if streams.is_empty() {
            return respond;
        }

        let (auditor, caller) = (self.auditor.clone(), caller.clone());
        respond.map(move |response| {
            if let Err(refusal) = &response.reply
                && let Some(denial) = denial_of(refusal, &caller, access, &streams)
            {
                auditor.deny(caller.name.as_str(), None, denial);
            }
            response
        })
    }

    fn audit_changes(
        &self,
        caller: &Caller,
        request: &NetworkRequest,
        respond: Responder,
    ) -> Responder {
        let changes = changes_in(request, self.users);
        if changes.is_empty() {
            return respond;
        }

        let (auditor, name) = (self.auditor.clone(), caller.name.to_string());
        respond.map(move |response| {
            for change in &changes {
                auditor.record(AuditEvent {
                    name: Some(name.clone()),
                    does: format!("append: {}", describe(change)),
                    refused: response.reply.as_ref().err().map(ToString::to_string),
                    ..AuditEvent::default()
                });
            }
            response
        })
    }
}

impl Service for ClientAudit {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        // Only trusted clients may write the users, and none of them is denied a stream.
        let respond = if caller.is_trusted() {
            self.audit_changes(caller, &request, respond)
        } else {
            self.audit_denial(caller, &request.head.request, respond)
        };
        self.service.serve(caller, request, respond);
    }
}

/// The denial that a refusal stands for, if any. The request needed `access` to `streams`.
fn denial_of(
    refusal: &Refusal,
    caller: &Caller,
    access: StreamAccess,
    streams: &BTreeSet<StreamId>,
) -> Option<Denial> {
    let stream = match refusal {
        Refusal::NotGranted { stream, .. } => stream,
        Refusal::OverLimit { .. } => return Some(Denial::of_limit(Limit::StoredBytes)),
        Refusal::OtherStream { .. } | Refusal::WrongRole { .. } => {
            let may_read = caller.readable_streams();
            let is_ruled_out = |it: &&StreamId| match access {
                StreamAccess::Read => !may_read(**it),
                StreamAccess::Write => !caller.may_write_to(**it),
            };
            streams.iter().find(is_ruled_out).or(streams.first())?
        }
        _ => return None,
    };

    let operation = match access {
        StreamAccess::Read => Operation::Read,
        StreamAccess::Write => Operation::Write,
    };
    let id = stream.to_string();
    Some(Denial::new(
        operation,
        Resource::named(ResourceKind::Stream, &id),
    ))
}

/// The changes in the new records of a write. A client that copies a record is not its author.
fn changes_in(request: &NetworkRequest, users: StreamId) -> Vec<PolicyChange> {
    let Request::Unit(UnitRequest::Write {
        kind: WriteKind::Decide | WriteKind::DecideEssential | WriteKind::DecideInReserve,
        slices,
    }) = &request.head.request
    else {
        return vec![];
    };
    let mut links = slices.iter().flat_map(|it| &it.streams);
    if !links.any(|it| it.stream == users) {
        return vec![];
    }

    // The unit has not checked the request yet.
    let bytes: u64 = slices.iter().map(BatchSlice::payload_bytes).sum();
    let is_valid = slices.iter().all(|it| it.check(u32::MAX).is_ok());
    if !is_valid || bytes != request.payload.len() as u64 {
        return vec![];
    }

    let mut rest = request.payload.clone();
    let entries = slices.iter().flat_map(BatchSlice::heads).map(|head| Entry {
        position: head.position,
        kind: EntryKind::Data {
            term: head.term,
            stamp: head.stamp,
            time_ms: head.time_ms,
            payload: rest.split_to(head.len as usize).into_bytes(),
            streams: head.streams,
        },
    });
    entries.flat_map(|it| UsersState::changes_in(&it)).collect()
}
