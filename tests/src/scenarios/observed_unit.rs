//! A real log unit whose writes are counted (I18), and take as long as its disk says.

use std::sync::Arc;

use milonga_host::net::NetworkRequest;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Responder, Service, WeakTasks};
use milonga_wire::{Caller, Position, Refusal, Request, Span, UnitRequest};

use super::drive::Drive;
use crate::sim::copies::RecordCopies;

pub(super) struct ObservedUnit {
    pub(super) unit: Arc<dyn Service>,
    pub(super) drive: Arc<Drive>,
    pub(super) copies: Arc<Mutex<RecordCopies>>,
    pub(super) clock: Clock,
    pub(super) tasks: WeakTasks,
}

impl Service for ObservedUnit {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        let respond = self.delay_answer(&request, respond);
        let respond = self.count_copies(&request, respond);
        self.unit.serve(caller, request, respond);
    }
}

impl ObservedUnit {
    /// Simulated disks take no time, so the answer waits instead.
    fn delay_answer(&self, request: &NetworkRequest, respond: Responder) -> Responder {
        let sync_time = self.drive.sync_time();
        let syncs = matches!(
            request.head.request,
            Request::Unit(
                UnitRequest::Write { .. }
                    | UnitRequest::WriteVouched(_)
                    | UnitRequest::Fill(_)
                    | UnitRequest::Seal
                    | UnitRequest::Probe
            )
        );
        if !syncs || sync_time.is_zero() {
            return respond;
        }
        let clock = self.clock.clone();
        let tasks = self.tasks.clone();
        Responder::new(request.head.id, move |head, payload| {
            tasks.spawn(async move {
                clock.sleep(sync_time).await;
                respond.send_with(head.reply, payload);
            });
        })
    }

    fn count_copies(&self, request: &NetworkRequest, respond: Responder) -> Responder {
        let Some(unit) = request.head.to.as_ref().map(|to| to.identity) else {
            return respond;
        };
        let cluster = request.head.cluster;
        let slices = match &request.head.request {
            Request::Unit(UnitRequest::Write { slices, .. }) => slices.as_slice(),
            Request::Unit(UnitRequest::WriteVouched(write)) => std::slice::from_ref(&write.slice),
            Request::Unit(UnitRequest::Place { slice, .. }) => std::slice::from_ref(slice),
            Request::Unit(UnitRequest::Trim { to, .. }) => {
                let span = Span::new(Position::FIRST, *to);
                self.copies.lock().add_trimmed(cluster, unit, span);
                return respond;
            }
            Request::Unit(UnitRequest::CopyTombstones { spans }) => {
                for span in spans {
                    self.copies.lock().add_trimmed(cluster, unit, *span);
                }
                return respond;
            }
            _ => return respond,
        };
        let written: Vec<_> = slices.iter().map(|it| (it.span(), it.term)).collect();
        for (span, term) in &written {
            self.copies.lock().add(cluster, unit, *span, *term);
        }
        let copies = Arc::clone(&self.copies);
        Responder::new(request.head.id, move |head, payload| {
            // A write that the disk failed may be found after a restart.
            if !matches!(head.reply, Ok(_) | Err(Refusal::DiskFailed { .. })) {
                for (span, term) in written {
                    copies.lock().retract(cluster, unit, span, term);
                }
            }
            respond.send_with(head.reply, payload);
        })
    }
}
