//! The follower benchmark: catch-up speed, or delay behind live appends.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use milonga_client::{Log, StreamId, Unavailable};
use milonga_host::Moment;

use crate::args::FollowArgs;
use crate::baseline::{BareServers, MachineProbe};
use crate::error::Outcome;
use crate::meter::{Meter, RoundPlan, RoundSample, measure_once, repeat};
use crate::records::{record, write_missing};
use crate::report::BenchReport;
use crate::rounds::{client_of, combine, measure_rounds};
use crate::scratch::ScratchSpace;

/// Bare answers that saturate the transport, and their size and concurrency.
const BULK_BYTES: u32 = 1 << 20;
const BULK_CONCURRENCY: u32 = 4;
const BULK: MachineProbe = MachineProbe::Echo {
    asked: 16,
    answered: BULK_BYTES,
};

/// Measures how fast a follower catches up, or its delay behind live appends.
///
/// # Errors
/// [`BenchError`](crate::BenchError), if nothing could be measured.
pub async fn follow(
    logs: &[Log],
    args: &FollowArgs,
    scratch: &ScratchSpace,
) -> Outcome<BenchReport> {
    let report = if args.live {
        measure_rounds(&logs[0], &args.load, None, &|| {
            Box::pin(live(logs, args, scratch.stream(0)))
        })
        .await?
    } else {
        catch_up(&logs[0], args, scratch).await?
    };
    Ok(BenchReport {
        bench: "follow",
        ..report.sized(args.size, 1)
    })
}

/// Reads the newest records in order, once per round.
async fn catch_up(log: &Log, args: &FollowArgs, scratch: &ScratchSpace) -> Outcome<BenchReport> {
    let span = write_missing(log, scratch, args.among, args.size).await?;
    let bare = if args.baseline {
        Some(BareServers::start_for(log, &args.load, BULK).await?)
    } else {
        None
    };
    let mut ours = vec![];
    let mut theirs = vec![];
    for _ in 0..args.load.rounds {
        if let Some(bare) = &bare {
            let plan = RoundPlan {
                operations: None,
                rate: None,
                ..args.load.plan()
            };
            theirs.push(bare.measure(BULK, BULK_CONCURRENCY, plan).await?);
        }
        let followed = async {
            let mut follower = log.follow(span.start);
            while follower.position() < span.end {
                follower.next().await?;
            }
            Ok::<_, Unavailable>(())
        };
        ours.push(measure_once(&log.host().clock, span.len(), followed).await?);
    }
    // The ratio is that of the bytes.
    let worth = f64::from(BULK_BYTES) / f64::from(args.size);
    combine(log, ours, &theirs, worth).await
}

/// Appends records while a follower measures how long each takes to arrive.
async fn live(logs: &[Log], args: &FollowArgs, stream: StreamId) -> RoundSample {
    let host = logs[0].host();
    let stamps = StampedRecords {
        run: host.random.next(),
        from: host.clock.now(),
        rest: record(args.size).slice(STAMP_BYTES..),
    };
    let plan = args.load.plan();
    let arrivals = Meter::start(&host.clock, plan);
    let follow = async {
        let mut follower = None;
        loop {
            let Some(follower) = &mut follower else {
                follower = logs[0]
                    .end()
                    .await
                    .ok()
                    .map(|end| logs[0].follow(end.position));
                continue;
            };
            match follower.next().await {
                Ok(entry) => {
                    if let Some(began) = entry.payload().and_then(|record| stamps.read(record)) {
                        arrivals.end(began, true);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "a follower failed");
                    arrivals.end(host.clock.now(), false);
                }
            }
        }
    };
    let writers: Arc<[Log]> = logs.into();
    let written = stamps.clone();
    let append = repeat(host, args.load.concurrency, plan, move |number| {
        let writers = writers.clone();
        let stamps = written.clone();
        async move {
            let log = client_of(&writers, number);
            let record = stamps.write(log.host().clock.now());
            log.append_to(record, &[stream]).await.is_ok()
        }
    });
    let appended: RoundSample = tokio::select! {
        biased;
        appended = append => appended,
        () = follow => unreachable!("a follower never ends"),
    };
    let mut arrived = arrivals.sample();
    arrived.all = appended.all;
    arrived.errors += appended.errors;
    arrived
}

const STAMP_BYTES: usize = 16;

/// Records with the start time of their append.
#[derive(Clone)]
struct StampedRecords {
    run: u64,
    from: Moment,
    rest: Bytes,
}

impl StampedRecords {
    fn write(&self, now: Moment) -> Bytes {
        let mut record = BytesMut::with_capacity(STAMP_BYTES + self.rest.len());
        record.put_u64(self.run);
        record.put_u64(now.since(self.from).as_nanos() as u64);
        record.put_slice(&self.rest);
        record.freeze()
    }

    /// Start time of the append of `record`, if it belongs to this measurement.
    fn read(&self, mut record: &[u8]) -> Option<Moment> {
        let run = record.try_get_u64().ok()?;
        let nanos = record.try_get_u64().ok()?;
        (run == self.run).then(|| self.from.plus(Duration::from_nanos(nanos)))
    }
}
