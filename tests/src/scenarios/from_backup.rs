//! A new cluster restores the log of a backup while its servers crash, and the restoring client is
//! cut off again and again. At the end every entry has its old position and streams, and new
//! records have higher positions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use milonga_archive::restore::RestoreBackupError;
use milonga_client::control::transfer::{RestoreError, SavedEntries, SavedLog, init_from_backup};
use milonga_client::{
    Backpointers, Entry, EntryKind, Log, Options, Position, Span, StreamId, Term, TrimTable,
};
use milonga_host::{BoxFuture, Random};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{BatchSlice, EntryHead, Identity, Role, Session, Stamp, StreamLink};

use super::cluster::{Cluster, Shape, log};
use super::liveness::check_liveness;
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Profile, World};

/// Maximum time for a restore once all processes run.
pub(super) const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// A backup in memory.
struct Saved {
    trimmed: u64,
    entries: Vec<Entry>,
    streams: BTreeMap<StreamId, Vec<Position>>,
    random: Random,
}

impl Saved {
    /// Draws some hundred records of a few streams, with holes, and perhaps a trimmed prefix.
    fn draw(random: &Random) -> Self {
        let streams: Vec<StreamId> = (0..=random.below(3))
            .map(|number| StreamId::of_name(&number.to_string()))
            .collect();
        let trimmed = random.below(2) * random.below(200);
        let mut saved = Self {
            trimmed,
            entries: vec![],
            streams: BTreeMap::new(),
            random: random.clone(),
        };
        for position in 0..trimmed + 1 + random.below(800) {
            let kind = if random.below(9) == 0 {
                EntryKind::Junk { term: Term(5) }
            } else {
                saved.record(position, pick(random, &streams))
            };
            let position = Position(position);
            saved.entries.push(Entry { position, kind });
        }
        saved
    }

    fn record(&mut self, position: u64, stream: &StreamId) -> EntryKind {
        let of_stream = self.streams.entry(*stream).or_default();
        let before = of_stream.iter().rev().take(BACKPOINTERS).copied();
        let link = StreamLink {
            stream: *stream,
            backpointers: Backpointers::Known(before.collect()),
        };
        of_stream.push(Position(position));
        EntryKind::Data {
            term: Term(5),
            stamp: Stamp {
                session: Session([9; 16]),
                request: position,
                record: 0,
            },
            time_ms: position,
            streams: vec![link],
            payload: Bytes::from(format!("record {position}")),
        }
    }

    fn end(&self) -> Position {
        Position(self.entries.len() as u64)
    }

    fn kept(&self) -> &[Entry] {
        &self.entries[self.trimmed as usize..]
    }
}

impl SavedLog for Saved {
    fn identity(&self) -> Identity {
        Identity([77; 16])
    }

    fn trimmed(&self) -> Position {
        Position(self.trimmed)
    }

    fn read(&self, span: Span) -> BoxStream<'_, Result<Vec<SavedEntries>, RestoreError>> {
        let saved = |entry: &Entry| match entry.kind.clone() {
            EntryKind::Data {
                stamp,
                time_ms,
                streams,
                payload,
                ..
            } => {
                let head = EntryHead {
                    position: entry.position,
                    term: Term::GENESIS,
                    stamp,
                    time_ms,
                    streams,
                    len: payload.len() as u32,
                };
                SavedEntries::Records(BatchSlice::one(head), payload)
            }
            _ => SavedEntries::Junk(Span::one(entry.position)),
        };
        let wanted = &self.entries[span.start.0 as usize..span.end.0 as usize];
        let steps = wanted.chunks(1 + self.random.below(100) as usize);
        Box::pin(stream::iter(
            steps.map(move |step| Ok(step.iter().map(saved).collect())),
        ))
    }

    fn stream_trims(&self, _: Position) -> TrimTable {
        TrimTable::default()
    }

    fn stream_names(&self) -> Vec<String> {
        vec![]
    }

    fn streams(&self) -> Vec<(StreamId, Backpointers)> {
        let last = |all: &Vec<Position>| {
            let last = all.iter().rev().take(BACKPOINTERS);
            Backpointers::Known(last.copied().collect())
        };
        self.streams
            .iter()
            .map(|(stream, all)| (*stream, last(all)))
            .collect()
    }
}

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            lying: false,
            ..profile
        };
        let shape = Shape::draw(&random);
        let (cluster, genesis) = match Cluster::blank(&world, &profile, &shape).await {
            Ok(blank) => blank,
            Err(why) => return world.violation(format!("a server does not start: {why}")),
        };
        let saved = Saved::draw(&random);
        let end = if flip(&random) {
            saved.end()
        } else {
            // A restore to an earlier position.
            Position(saved.trimmed + 1 + random.below(saved.end().0 - saved.trimmed))
        };
        let mut state = (genesis, saved, end);
        let restored = restore_under_faults(
            &world,
            &profile,
            &cluster,
            &mut state,
            |(genesis, saved, end), admin| {
                Box::pin(async move {
                    init_from_backup(admin, genesis, saved, *end, &|_, _| {}).await?;
                    Ok(())
                })
            },
        );
        let reader = match restored.await {
            Ok(reader) => reader,
            Err(why) => return world.violation(why),
        };
        let (_, saved, _) = state;
        if let Err(why) = compare(&reader, &saved, end).await {
            world.violation(why);
        }
        check_liveness(&Workload::new(&world, &cluster.layout, false), &cluster).await;
    })
}

/// One attempt to restore, with the state `S` and a new client.
type RestoreAttempt<S> =
    for<'a> fn(&'a mut S, &'a Log) -> BoxFuture<'a, Result<(), RestoreBackupError>>;

/// Repeats `attempt` while the servers crash, and returns a client of the restored cluster.
pub(super) async fn restore_under_faults<S>(
    world: &World,
    profile: &Profile,
    cluster: &Cluster,
    state: &mut S,
    attempt: RestoreAttempt<S>,
) -> Result<Log, String> {
    let random = world.random("restore");
    world.start_faults(profile.network.clone());
    let targets = Targets {
        servers: cluster.servers.clone(),
        clients: vec![],
        clients_crash: false,
        spared: vec![],
    };
    let nemesis = Nemesis::start(world, profile, &targets);
    let began = world.clock().now();
    let mut tries = 0;
    let mut nemesis = Some(nemesis);
    let mut calm = None;
    loop {
        tries += 1;
        if world.clock().now().since(began) > profile.busy
            && let Some(nemesis) = nemesis.take()
        {
            nemesis.stop().await;
            calm = Some(world.clock().now());
        }
        let timeout = if nemesis.is_some() {
            Duration::from_millis(random.below(8_000))
        } else {
            RECOVERY_MAX
        };
        let node = world.add_client(&format!("{}admin-{tries}", cluster.prefix), Role::Admin, 0);
        let options = Options::default().with_deadline(timeout.max(Duration::from_millis(1)));
        let admin = log(world, node, Role::Admin, &cluster.layout, options);
        let restored = attempt(state, &admin);
        match world.clock().within(timeout, restored).await {
            Ok(Ok(())) => break,
            // The attempt before was complete, but its client did not learn it.
            Ok(Err(RestoreBackupError::Copy(RestoreError::Taken))) if tries > 1 => break,
            // A late message may still be on its way to a server that receives nothing else.
            Ok(Err(error))
                if calm.is_some_and(|calm| world.clock().now().since(calm) > RECOVERY_MAX) =>
            {
                return Err(format!("not restored: {error}"));
            }
            Err(_) if nemesis.is_none() => {
                return Err(format!("not restored within {timeout:?}"));
            }
            Ok(Err(_)) | Err(_) => world.count("restore cut off"),
        }
    }
    world.count("restored");
    if let Some(nemesis) = nemesis.take() {
        nemesis.stop().await;
    }
    let node = world.add_client(&format!("{}reader", cluster.prefix), Role::Control, 0);
    let options = Options::default().with_deadline(RECOVERY_MAX);
    Ok(log(world, node, Role::Control, &cluster.layout, options))
}

/// Checks that everything below `end` is there, and that a new record has a higher position.
async fn compare(log: &Log, saved: &Saved, end: Position) -> Result<(), String> {
    let told = |error: &dyn std::fmt::Display| error.to_string();
    let new = log.append("new").await.map_err(|error| told(&error))?;
    if new < end {
        return Err(format!("{new} was issued again, below {end}"));
    }
    let span = Span::new(Position(saved.trimmed), end);
    let found = log.read_range(span).await.map_err(|error| told(&error))?;
    let kept = &saved.kept()[..span.len() as usize];
    if found.len() != kept.len() {
        return Err(format!("{} entries of {}", found.len(), kept.len()));
    }
    for (found, kept) in found.iter().zip(kept) {
        let is_same = match (&found.kind, &kept.kind) {
            (
                EntryKind::Data {
                    stamp,
                    payload,
                    streams,
                    ..
                },
                EntryKind::Data {
                    stamp: was,
                    payload: bytes,
                    streams: links,
                    ..
                },
            ) => (stamp, payload, streams) == (was, bytes, links),
            (EntryKind::Junk { .. }, EntryKind::Junk { .. }) => true,
            _ => false,
        };
        if !is_same || found.position != kept.position {
            return Err(format!("{found:?} stands where {kept:?} was"));
        }
    }
    for (stream, positions) in &saved.streams {
        let last = log.end_of(&[*stream]).await.map_err(|error| told(&error))?;
        let last = last.streams.first().map(|link| &link.backpointers);
        let found = log
            .read_stream(*stream, span, last)
            .await
            .map_err(|error| told(&error))?;
        let data = found.iter().filter(|entry| entry.payload().is_some());
        let found: Vec<Position> = data.map(|entry| entry.position).collect();
        let wanted = positions.iter().filter(|one| span.contains(**one));
        if found != wanted.copied().collect::<Vec<_>>() {
            return Err(format!("stream {stream} has {found:?}, of {positions:?}"));
        }
    }
    Ok(())
}
