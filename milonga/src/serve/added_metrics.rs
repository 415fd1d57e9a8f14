//! Adds to a server's metrics what its service does not know, for `cluster status`.

use std::sync::Arc;

use milonga_admin::probe::MetricValues;
use milonga_host::net::NetworkRequest;
use milonga_host::{Responder, Service};
use milonga_wire::{Caller, Reply, Request as Wanted};

pub(super) struct AddedMetrics<F> {
    pub(super) service: Arc<dyn Service>,
    pub(super) find: F,
}

impl<F: Fn() -> MetricValues + Send + Sync + 'static> Service for AddedMetrics<F> {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        if !matches!(request.head.request, Wanted::Metrics) {
            return self.service.serve(caller, request, respond);
        }
        let added = (self.find)().into_iter();
        let adding = Responder::new(request.head.id, move |mut head, payload| {
            if let Ok(Reply::Metrics(metrics)) = &mut head.reply {
                metrics.extend(
                    added.filter_map(|(name, value)| Some((name.to_owned(), value?.as_secs()))),
                );
            }
            respond.send_with(head.reply, payload);
        });
        self.service.serve(caller, request, adding);
    }
}
