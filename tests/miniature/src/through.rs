//! Probes of the miniature's layout servers.

use milonga_wire::{
    Caller, LayoutReply, Payload, Refusal, Request, RequestHead, RequestTarget, Role,
    SequencerRequest, ServerEntry, ServerKind, ServerName, Term, UnitRequest,
};

use super::replies::wrong_kind;
use super::{Fault, State};

impl State {
    /// The result of a probe that a layout server sends now, under the same rules and cuts as any
    /// request.
    pub(crate) fn probe_suspect(
        &mut self,
        by: ServerName,
        of: &ServerEntry,
        kind: ServerKind,
        term: Term,
    ) -> Result<LayoutReply, Refusal> {
        let request = match kind {
            ServerKind::LogUnit => Request::Unit(UnitRequest::Probe),
            ServerKind::Sequencer => Request::Sequencer(SequencerRequest::Probe),
            ServerKind::Layout => return Err(wrong_kind()),
        };
        if self.name(&of.address).as_ref() != Some(&of.name) {
            return Err(Refusal::malformed("no such server is listed"));
        }
        let (caller, head) = self.asked_by_layout_server(by, of, term, request);
        let answer = match self.arrive(&caller.name, &of.address, &head.request) {
            None => self.serve(&caller, &of.address, head, Payload::new()),
            Some(Fault::Refuse(refusal)) => Err(refusal),
            Some(_) => return Ok(LayoutReply::suspect_probed(Some("no answer".to_owned()))),
        };
        let trouble = match answer {
            Ok(_) | Err(Refusal::DiskFull | Refusal::WrongIncarnation { .. }) => None,
            Err(refusal) => Some(refusal.to_string()),
        };
        Ok(LayoutReply::suspect_probed(trouble))
    }

    /// Request of a layout server to `to`.
    fn asked_by_layout_server(
        &self,
        by: ServerName,
        to: &ServerEntry,
        term: Term,
        request: Request,
    ) -> (Caller, RequestHead) {
        let caller = Caller::new(self.cluster, Role::Layout, by);
        let target = RequestTarget {
            identity: to.identity,
            incarnation: to.incarnation,
        };
        let head = RequestHead {
            id: 0,
            cluster: self.cluster,
            to: (request != Request::Describe).then_some(target),
            term,
            request,
        };
        (caller, head)
    }
}
