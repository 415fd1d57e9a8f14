//! H57: a client with a writer certificate sends what it likes. It invents positions and times,
//! gives the units of a chain different records, writes them in any order or to other chains, fills
//! the positions of others, and takes tokens that it never uses. The appends of another writer
//! still succeed at once, replicas never differ, and nothing that was read changes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Log, Options};
use milonga_host::net::{NetworkRequest, Peer};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{
    ConfirmedEnd, ContentDigest, FillRequest, Layout, Reply, Request, RequestTarget, Role,
    SequencerReply, SequencerRequest, ServerEntry, ServerKind, SpaceClass, Span, Stamp, Token,
    UnitReply, UnitRequest, VouchedWrite, WriteKind,
};

use super::audit::audit;
use super::cluster::{Cluster, Shape, log};
use super::workload::{Client, Workload};
use crate::history::Call;
use crate::sim::faults::pick;
use crate::sim::{Profile, World};

/// Duration of the attack.
const PLAYED: Duration = Duration::from_secs(20);
/// Maximum duration of an append meanwhile.
const THROUGH_WITHIN: Duration = Duration::from_secs(1);
/// Longer than any client operation.
const QUIET: Duration = Duration::from_secs(130);
const FAR_AHEAD_MS: u64 = 300 * 86_400_000;

/// Runs the scenario, without other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let cluster = match Cluster::start(&world, &Profile::calm(), &Shape::draw(&random)).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        world.allow_invalid_requests();
        let workload = Workload::new(&world, &cluster.layout, false);
        let connect = |name: &str, role| {
            let node = world.add_client(name, role, 0);
            log(&world, node, role, &cluster.layout, Options::default())
        };
        let process = || workload.processes.fetch_add(1, Ordering::Relaxed);
        let hostile = HostileWriter {
            workload: workload.clone(),
            log: connect("hostile", Role::Writer),
            random: world.random("hostile"),
        };
        let attacks = tokio::spawn(hostile.run());
        let honest = Client::new(workload.clone(), process(), connect("honest", Role::Writer));
        let reader = Client::new(
            workload.clone(),
            process(),
            connect("reader", Role::Trusted),
        );
        let clock = world.clock();
        let began = clock.now();
        while clock.now().since(began) < PLAYED {
            let before = reader.end().await.unwrap_or_default();
            let asked = clock.now();
            let is_appended = honest.try_append(1 + random.below(3)).await;
            let took = clock.now().since(asked);
            if !is_appended || took > THROUGH_WITHIN {
                world.violation(format!("an append failed or was slow: {took:?}"));
            }
            clock
                .sleep(random.jittered(Duration::from_millis(20)))
                .await;
            reader.read(before).await;
        }
        workload.stop.store(true, Ordering::Relaxed);
        if attacks.await.is_err() {
            world.violation("the hostile client failed".to_owned());
        }
        clock.sleep(QUIET).await;
        audit(&world, &workload, &cluster).await;
    })
}

struct HostileWriter {
    workload: Workload,
    log: Log,
    random: Random,
}

impl HostileWriter {
    async fn run(self) {
        while !self.workload.stop.load(Ordering::Relaxed) {
            if let Ok(decided) = self.log.layout().await {
                self.misuse_token(&decided.layout).await;
            }
            let pause = Duration::from_millis(*pick(&self.random, &[1, 5, 100]));
            self.log.host().clock.sleep(pause).await;
        }
    }

    /// Takes a token for one record, and sends true and false writes to any units.
    async fn misuse_token(&self, layout: &Layout) -> Option<()> {
        let Workload {
            history, processes, ..
        } = &self.workload;
        let value = history.value();
        let record = value.record(0);
        let call = Call::Append {
            producer: None,
            streams: vec![],
            values: vec![value],
        };
        history.ask(processes.fetch_add(1, Ordering::Relaxed), call);
        let stamp = Stamp {
            session: self.log.session(),
            request: self.random.next(),
            record: 0,
        };
        let token = self.take_token(layout, stamp, &record).await?;
        let mut write = VouchedWrite {
            slice: token.slice(token.span(), stamp, vec![record.len() as u32]),
            chain: layout.chain_of(token.first).0.clone(),
            space: SpaceClass::Bulk,
            voucher: token.vouchers[0],
        };
        for _ in 0..self.random.below(12) {
            let unit = pick(&self.random, &layout.units);
            let (request, payload) = self.distort(write.clone(), record.clone());
            let reply = self
                .ask(layout, unit, Request::Unit(request), payload)
                .await;
            if let Some(Reply::Unit(UnitReply::Vouched { next, .. })) = reply {
                write.voucher = next;
            }
        }
        Some(())
    }

    async fn take_token(&self, layout: &Layout, stamp: Stamp, record: &[u8]) -> Option<Token> {
        let request = Request::Sequencer(SequencerRequest::VouchedTokens {
            stamp,
            streams: vec![],
            lengths: vec![record.len() as u32],
            digests: vec![ContentDigest::of_record(record)],
            above: (self.random.below(4) == 0).then(Default::default),
        });
        match self
            .ask(layout, &layout.sequencer, request, Bytes::new())
            .await?
        {
            Reply::Sequencer(SequencerReply::Token(token)) => Some(token),
            _ => None,
        }
    }

    /// The write as it is, or one of the things that a faulty program makes of it.
    fn distort(&self, mut write: VouchedWrite, mut record: Bytes) -> (UnitRequest, Bytes) {
        let slice = &mut write.slice;
        let other = Bytes::from(vec![b'?'; record.len()]);
        let spans = vec![Span::new(slice.first, slice.first.plus(64))];
        let end = ConfirmedEnd {
            end: spans[0].end,
            term: slice.term,
        };
        let kind = *pick(&self.random, &[WriteKind::Decide, WriteKind::Follow]);
        match self.random.below(16) {
            0 | 1 => slice.first = slice.first.plus(*pick(&self.random, &[1, 3, 5_000])),
            2 => slice.time_ms += FAR_AHEAD_MS,
            3 => record = other,
            4 => write.chain.units.reverse(),
            5 => {
                return (
                    UnitRequest::Write {
                        kind,
                        slices: vec![write.slice],
                    },
                    other,
                );
            }
            6 => return (UnitRequest::Post { stamp: slice.stamp }, other),
            7 => return (UnitRequest::Fence { spans, end }, Bytes::new()),
            8 => {
                return (
                    UnitRequest::Fill(FillRequest {
                        kind,
                        decided: end.term,
                        spans,
                        end,
                    }),
                    Bytes::new(),
                );
            }
            _ => {}
        }
        (UnitRequest::WriteVouched(Box::new(write)), record)
    }

    /// Sends a request. Returns the reply if the server accepted it.
    async fn ask(
        &self,
        layout: &Layout,
        server: &ServerEntry,
        request: Request,
        payload: Bytes,
    ) -> Option<Reply> {
        let is_unit = matches!(request, Request::Unit(_));
        let peer = Peer::listed(
            server,
            if is_unit {
                ServerKind::LogUnit
            } else {
                ServerKind::Sequencer
            },
        );
        let request = NetworkRequest {
            payload: payload.into(),
            ..NetworkRequest::new(
                layout.cluster,
                Some(RequestTarget::listed(server)),
                layout.term,
                request,
            )
        };
        let answer = self
            .log
            .host()
            .net
            .call(&peer, request, Duration::from_millis(50))
            .await;
        let reply = answer.ok().and_then(|answer| answer.reply.ok());
        self.workload.world.count(if reply.is_some() {
            "attack accepted"
        } else {
            "attack refused"
        });
        reply
    }
}
