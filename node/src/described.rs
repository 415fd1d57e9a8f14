//! Adds to a server's description what its service does not know, for `cluster status`.

use std::sync::Arc;

use milonga_host::net::NetworkRequest;
use milonga_host::{Responder, Service};
use milonga_wire::{Caller, Reply, Request, ServerDescription};

/// A service whose descriptions pass through `complete`.
pub(crate) struct DescribedService {
    pub(crate) service: Arc<dyn Service>,
    pub(crate) complete: Arc<dyn Fn(&mut ServerDescription) + Send + Sync>,
}

impl Service for DescribedService {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        if !matches!(request.head.request, Request::Describe) {
            return self.service.serve(caller, request, respond);
        }
        let complete = Arc::clone(&self.complete);
        let completing = Responder::new(request.head.id, move |mut head, payload| {
            if let Ok(Reply::Described(description)) = &mut head.reply {
                complete(description);
            }
            respond.send_with(head.reply, payload);
        });
        self.service.serve(caller, request, completing);
    }
}
