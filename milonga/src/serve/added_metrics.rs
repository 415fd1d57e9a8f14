//! Adds the remaining lifetime of a server's certificate to its metrics once it expires soon, for
//! `cluster status`.

use std::sync::Arc;

use milonga_host::net::NetworkRequest;
use milonga_host::{Credentials, Responder, Service};
use milonga_wire::{Caller, Reply, Request as Wanted};

use crate::probe::CERTIFICATE_ENDS_IN;

pub(super) struct AddedMetrics {
    pub(super) service: Arc<dyn Service>,
    pub(super) credentials: Credentials,
}

impl Service for AddedMetrics {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        let left = match request.head.request {
            Wanted::Metrics => self.credentials.expires_soon(),
            _ => None,
        };
        let Some(left) = left else {
            return self.service.serve(caller, request, respond);
        };
        let dated = Responder::new(request.head.id, move |mut head, payload| {
            if let Ok(Reply::Metrics(metrics)) = &mut head.reply {
                metrics.insert(CERTIFICATE_ENDS_IN.to_owned(), left.as_secs());
            }
            respond.send_with(head.reply, payload);
        });
        self.service.serve(caller, request, dated);
    }
}
