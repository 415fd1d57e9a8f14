//! Streams: reads along backpointers, and scans.

use proptest::prelude::*;

use milonga_wire::{Payload, Position, Role, StreamTrim, UnitRequest};

use super::*;
use crate::cluster::options::Options;
use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault};

const STREAM: StreamId = StreamId([7; 16]);
const OTHER: StreamId = StreamId([8; 16]);

fn positions(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.position.0).collect()
}

async fn read(log: &Log, from: u64) -> Vec<Entry> {
    let end = log.end_of(&[STREAM]).await.unwrap();
    let span = Span::new(Position(from), end.counter);
    let last = &end.streams[0].backpointers;
    log.read_stream(STREAM, span, Some(last)).await.unwrap()
}

/// C8; Tango (SOSP '13), "Streaming CORFU": positions in between are not read, however many there
/// are.
#[tokio::test(start_paused = true)]
async fn a_sparse_stream_is_walked_and_not_scanned() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Trusted);
    let mut expected = vec![];
    for _ in 0..10 {
        expected.push(log.append_to("a", &[STREAM]).await.unwrap().0);
        cluster.burn(3_000, &[]);
    }
    cluster.forget();

    assert_eq!(positions(&read(&log, 0).await), expected);
    assert_eq!(positions(&read(&log, 4_000).await), expected[2..]);
    assert_eq!(positions(&read(&log, 29_000).await), []);
    // None of the 30,000 holes was resolved.
    assert_eq!(cluster.seen("u", "fill"), 0);
    assert!(cluster.seen("u", "read") < 60);
}

/// Entries of others can be large: a scan would transfer them all.
#[tokio::test(start_paused = true)]
async fn a_scan_that_meets_large_entries_goes_on_through_the_indexes() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    let mut expected = vec![];
    for number in 0..100 {
        let streams: &[StreamId] = if number % 10 == 0 { &[STREAM] } else { &[] };
        let position = log.append_to(vec![0; 8 << 10], streams).await.unwrap().0;
        expected.extend((number % 10 == 0).then_some(position));
    }
    cluster.forget();

    // Each read returns one entry.
    let log = log.with_options(Options {
        read_bytes: 1,
        ..Options::default()
    });
    assert_eq!(positions(&read(&log, 0).await), expected);
    let reads = cluster.seen("u", "read");
    assert!(reads < 30, "{reads} reads");

    // C9: a trimmed record is reported, though large entries of others follow it.
    log.trim(Position(1)).await.unwrap();
    assert_eq!(positions(&read(&log, 0).await), expected);
}

/// C8: each unit has an index of the stream.
#[tokio::test(start_paused = true)]
async fn a_stream_is_read_while_any_unit_is_down() {
    for down in ["u-00", "u-01", "u-02"] {
        let cluster = Cluster::parallel(3);
        let log = cluster.client(Role::Trusted);
        for _ in 0..30 {
            log.append_to("a", &[STREAM]).await.unwrap();
        }
        assert_eq!(read(&log, 0).await.len(), 30);
        cluster.rule(move |server, _| (server == down).then_some(Fault::Down));
        let end = log.end_of(&[STREAM]).await.unwrap();
        let span = Span::new(Position(0), end.counter);
        let mut reader = log.stream_reader(STREAM, span, Some(&end.streams[0].backpointers));
        let mut found = 0;
        while let Some(entries) = reader.next().await.unwrap() {
            found += entries.len();
        }
        assert_eq!(found, 30, "{down}");
    }
}

/// C8: more than K unwritten positions of the stream in a row hide its earlier records. Then every
/// position is read.
#[tokio::test(start_paused = true)]
async fn a_stream_whose_way_back_is_hidden_by_junk_is_scanned() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Trusted);
    let first = log.append_to("a", &[STREAM]).await.unwrap().0;
    cluster.burn(6_000, &[]);
    let second = log.append_to("a", &[STREAM]).await.unwrap().0;
    cluster.burn(1, &[STREAM]);
    cluster.burn(5_000, &[]);
    cluster.burn(5, &[STREAM]);

    assert_eq!(positions(&read(&log, 0).await), [first, second]);
}

/// C8: one or two unwritten positions of the stream are skipped.
#[tokio::test(start_paused = true)]
async fn a_walk_steps_over_a_burnt_position() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Trusted);
    let mut expected = vec![];
    for _ in 0..6 {
        expected.push(log.append_to("a", &[STREAM]).await.unwrap().0);
        cluster.burn(2, &[STREAM]);
        cluster.burn(3_000, &[]);
    }
    assert_eq!(positions(&read(&log, 0).await), expected);
    // The heads fill the stream's unwritten positions in six places, and of the others those that
    // hold the watermark back.
    let fills = cluster.seen("u-00", "fill") + cluster.seen("u-10", "fill");
    assert!((6..=16).contains(&fills), "{fills}");
}

/// C8, O5: the last positions that the sequencer names may be issued again in a later term, to
/// other records.
#[tokio::test(start_paused = true)]
async fn a_walk_from_positions_that_were_issued_again_misses_nothing() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Trusted);
    for _ in 0..2 {
        log.append_to("a", &[STREAM]).await.unwrap();
    }
    cluster.burn(6_000, &[]);
    log.append("no stream").await.unwrap();
    cluster.burn(4, &[]);
    cluster.burn(1, &[STREAM]);
    let end = log.end_of(&[STREAM]).await.unwrap();
    cluster.restart_sequencer("q-0");
    cluster.next_term().await;
    for _ in 0..5 {
        log.append_to("b", &[STREAM]).await.unwrap();
    }
    let expected = [0, 1, 6_003, 6_004, 6_005, 6_006, 6_007];

    let span = Span::new(Position::FIRST, end.counter);
    let last = &end.streams[0].backpointers;
    let entries = log.read_stream(STREAM, span, Some(last)).await.unwrap();
    assert_eq!(positions(&entries), expected);
}

/// C9, H26.
#[tokio::test(start_paused = true)]
async fn trimmed_positions_are_reported_only_where_the_stream_may_have_had_some() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Control);
    let other = StreamId([8; 16]);
    let mut own = vec![];
    for number in 0..20 {
        let stream = if number % 5 == 0 { STREAM } else { other };
        let position = log.append_to("a", &[stream]).await.unwrap();
        if stream == STREAM {
            own.push(position.0);
        }
    }
    assert_eq!(own, [0, 5, 10, 15]);
    log.trim(Position(9)).await.unwrap();

    // After the last trimmed record nothing is missing; before it, something is.
    let kinds = |entries: Vec<Entry>| -> Vec<(u64, bool)> {
        entries
            .iter()
            .map(|entry| (entry.position.0, entry.kind == EntryKind::Trimmed))
            .collect()
    };
    assert_eq!(kinds(read(&log, 6).await), [(10, false), (15, false)]);
    assert_eq!(
        kinds(read(&log, 5).await),
        [(5, true), (10, false), (15, false)]
    );
    assert_eq!(
        kinds(read(&log, 0).await),
        [(0, true), (10, false), (15, false)]
    );
    log.trim(Position(18)).await.unwrap();
    assert_eq!(kinds(read(&log, 16).await), []);
    assert_eq!(kinds(read(&log, 11).await), [(11, true)]);
}

/// C9: a part of the stream that ends below its end, read without its last positions.
#[tokio::test(start_paused = true)]
async fn trimmed_positions_of_others_are_not_reported_in_the_middle_of_a_stream() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    for streams in [&[STREAM][..], &[], &[], &[], &[STREAM]] {
        log.append_to("a", streams).await.unwrap();
    }
    log.trim(Position(3)).await.unwrap();
    let quiet = Span::new(Position(1), Position(4));
    assert_eq!(log.read_stream(STREAM, quiet, None).await.unwrap(), []);
    let missing = Span::new(Position(0), Position(4));
    let result = log.read_stream(STREAM, missing, None).await.unwrap();
    assert_eq!(positions(&result), [0]);
}

/// A reader that does not resolve holes returns them: an append to the stream may be in flight
/// there.
#[tokio::test(start_paused = true)]
async fn a_reader_that_resolves_no_holes_returns_them() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Trusted);
    log.append_to("a", &[STREAM]).await.unwrap();
    cluster.burn(1, &[STREAM]);
    let careful = log.with_options(Options {
        resolve_holes: false,
        ..Options::default()
    });
    let entries = read(&careful, 0).await;
    assert_eq!(entries[1].kind, EntryKind::Unwritten);
    assert_eq!(cluster.seen("u", "fill"), 0);
}

/// An event in the life of a log.
#[derive(Clone, Debug)]
enum Event {
    /// An append to these of three streams.
    Append(u8),
    /// Positions issued for these streams and never written.
    Burn(u32, u8),
    /// A restart of the sequencer, and a new term.
    Term,
    /// The tail of a chain loses a record, and its index entry with it.
    LoseAtTail(u64),
    Trim(u64),
    /// A trim that has reached only one chain.
    TrimOneChain(u64),
    /// A trim of these streams that has reached these of the four units.
    TrimStreams {
        streams: u8,
        units: u8,
        to: u64,
    },
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        12 => (0_u8..8).prop_map(Event::Append),
        4 => (1_u32..7, 0_u8..8).prop_map(|(count, streams)| Event::Burn(count, streams)),
        1 => Just(Event::Term),
        3 => (0_u64..60).prop_map(Event::LoseAtTail),
        1 => (0_u64..40).prop_map(Event::Trim),
        1 => (0_u64..40).prop_map(Event::TrimOneChain),
        3 => (1_u8..8, 1_u8..16, 0_u64..40)
            .prop_map(|(streams, units, to)| Event::TrimStreams { streams, units, to }),
    ]
}

/// Events with silent losses, or with trims of streams. No unit answers "unwritten" where another
/// has a tombstone (GC-1, GC-4), so the two do not meet.
fn events() -> impl Strategy<Value = Vec<Event>> {
    (prop::collection::vec(event(), 0..45), any::<bool>()).prop_map(|(mut events, has_losses)| {
        events.retain(|event| match event {
            Event::LoseAtTail(_) => has_losses,
            Event::TrimStreams { .. } => !has_losses,
            _ => true,
        });
        events
    })
}

fn streams_of(bits: u8) -> Vec<StreamId> {
    let all = (0..3).filter(|number| bits & (1 << number) != 0);
    all.map(|number| StreamId([7 + number; 16])).collect()
}

/// Carries out `events`. Returns the records of [`STREAM`], trimmed ones included, and the highest
/// trim point of any chain.
async fn make(cluster: &Cluster, log: &Log, events: &[Event]) -> (Vec<u64>, u64) {
    let mut own = vec![];
    let mut trimmed = 0;
    for event in events {
        match event {
            Event::Append(streams) => {
                let streams = streams_of(*streams);
                let position = log.append_to("a", &streams).await.unwrap();
                if streams.contains(&STREAM) {
                    own.push(position.0);
                }
            }
            Event::Burn(count, streams) => {
                cluster.burn(*count, &streams_of(*streams));
            }
            Event::Term => {
                cluster.restart_sequencer("q-0");
                cluster.next_term().await;
                log.newest_layout().await.unwrap();
            }
            Event::LoseAtTail(position) => {
                for unit in ["u-01", "u-11"] {
                    cluster.put(unit, *position, None);
                }
            }
            Event::Trim(to) => {
                let end = log.end().await.unwrap().counter;
                trimmed = log
                    .trim(end.min(Position(*to)))
                    .await
                    .unwrap()
                    .0
                    .max(trimmed);
            }
            Event::TrimStreams { streams, units, to } => {
                let to = log.end().await.unwrap().counter.min(Position(*to));
                log.check_trim(to).await.unwrap();
                let streams = streams_of(*streams);
                for (number, unit) in ["u-00", "u-01", "u-10", "u-11"].into_iter().enumerate() {
                    if units & (1 << number) != 0 {
                        trim_at(cluster, unit, &streams, to).await;
                    }
                }
                if streams.contains(&STREAM) {
                    trimmed = trimmed.max(to.0);
                }
            }
            Event::TrimOneChain(to) => {
                let to = log.end().await.unwrap().counter.0.min(*to);
                for unit in ["u-00", "u-01"] {
                    cluster.trim(unit, to).await;
                }
                trimmed = trimmed.max(cluster.trimmed("u-00").0);
            }
        }
    }
    (own, trimmed)
}

async fn in_bulk(log: &Log, span: Span, last: Option<&Backpointers>) -> Vec<Entry> {
    let mut reader = StreamReader::new(log, STREAM, span, last.cloned());
    let mut entries = vec![];
    while let Some(some) = reader.next().await.unwrap() {
        entries.extend(some);
    }
    entries
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 800, ..ProptestConfig::default() })]
    /// C8, C9: index entries may be missing, and positions may have been issued again.
    #[test]
    fn in_bulk_a_stream_is_what_a_scan_finds(
        events in events(),
        from in 0_u64..50,
        length in 0_u64..60,
    ) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let cluster = Cluster::new(2, 2, 4);
            let log = cluster.client(Role::Control);
            let (own, trimmed) = make(&cluster, &log, &events).await;
            let end = log.end_of(&[STREAM]).await.unwrap();
            let all = Span::new(Position(from), end.counter.max(Position(from)));
            let part = Span::new(all.start, all.start.plus(length).min(all.end));
            for (span, last) in [(all, Some(&end.streams[0].backpointers)), (all, None), (part, None)] {
                let entries = in_bulk(&log, span, last).await;
                let records: Vec<u64> = entries
                    .iter()
                    .filter(|entry| matches!(entry.kind, EntryKind::Data { .. }))
                    .map(|entry| entry.position.0)
                    .collect();
                let wanted: Vec<u64> = own.iter().copied().filter(|at| span.contains(Position(*at))).collect();
                assert!(records.iter().all(|at| wanted.contains(at)), "{span} trimmed {trimmed}: {entries:?}");
                assert!(entries.windows(2).all(|pair| pair[0].position < pair[1].position), "{entries:?}");
                for missing in wanted.into_iter().filter(|at| !records.contains(at)) {
                    let gap = entries.iter().rfind(|entry| entry.position.0 <= missing);
                    let is_reported = gap.is_some_and(|gap| gap.kind == EntryKind::Trimmed);
                    assert!(missing < trimmed && is_reported, "{missing} of {span} trimmed {trimmed}: {entries:?}");
                }
                let is_marked = entries.iter().any(|entry| entry.kind == EntryKind::Trimmed);
                assert!(!is_marked || from < trimmed, "nothing is trimmed in {span}");
            }
        });
    }
}

/// Found by review: a stream with an unknown past cost a request for every few thousand trimmed
/// positions.
#[tokio::test(start_paused = true)]
async fn a_scan_skips_the_trimmed_part_of_the_log() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    cluster.forget_stream(STREAM);
    cluster.next_term().await;
    for _ in 0..100 {
        cluster.burn(4_000, &[]);
    }
    let kept = log.append_to("a", &[STREAM]).await.unwrap();
    cluster.trim("u-00", kept.0).await;
    cluster.forget();

    assert_eq!(positions(&read(&log, 0).await), [0, kept.0]);

    assert!(cluster.seen("u", "read") < 10);
}

/// Trims `streams` at one unit, like a trim that has not reached the others yet.
async fn trim_at(cluster: &Cluster, unit: &str, streams: &[StreamId], to: Position) {
    let trims = streams
        .iter()
        .map(|&stream| StreamTrim { stream, to })
        .collect();
    let request = UnitRequest::TrimStreams {
        trims,
        watermark: to,
    };
    cluster.command(unit, request, Payload::new()).await;
}

/// GC-8: reads take turns among the replicas, so the reader also asks those that know of no trim.
#[tokio::test(start_paused = true)]
async fn a_record_that_one_replica_has_collected_is_returned_or_marked() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    log.append_to("a", &[STREAM]).await.unwrap();
    let kept = log.append_to("b", &[STREAM]).await.unwrap();
    trim_at(&cluster, "u-02", &[STREAM], kept).await;

    let mut marked = 0;
    for _ in 0..12 {
        let entries = read(&log, 0).await;
        assert_eq!(positions(&entries), [0, 1]);
        marked += u32::from(entries[0].kind == EntryKind::Trimmed);
    }
    assert!(marked > 0);
}

/// GC-8, C9: without backpointers the reader must pass all tombstones, and learn whose they were.
#[tokio::test(start_paused = true)]
async fn a_scan_skips_tombstones_and_reports_only_those_of_its_stream() {
    let cluster = Cluster::new(2, 1, 256);
    let log = cluster.client(Role::Control);
    cluster.forget_stream(STREAM);
    cluster.next_term().await;
    let batch = vec![bytes::Bytes::new(); 10_000];
    for _ in 0..6 {
        let appended = log.append_batch(&batch, &[OTHER]).await.unwrap();
        // A unit would finish a larger trim in the background.
        let to = appended.positions[0];
        log.trim_streams(&[StreamTrim { stream: OTHER, to }])
            .await
            .unwrap();
    }
    let first = log.append_to("a", &[STREAM]).await.unwrap();
    let second = log.append_to("b", &[STREAM]).await.unwrap();
    let trim = async |stream| {
        log.trim_streams(&[StreamTrim { stream, to: second }])
            .await
            .unwrap();
    };

    trim(OTHER).await;
    cluster.forget();
    assert_eq!(positions(&read(&log, 0).await), [first.0, second.0]);
    assert!(cluster.seen("u", "read") < 16);
    assert_eq!(
        log.skip_trimmed(Span::new(Position::FIRST, second))
            .await
            .unwrap(),
        first
    );
    assert_eq!(log.stream_trimmed(STREAM).await.unwrap(), Position::FIRST);

    trim(STREAM).await;
    let entries = read(&log, 0).await;
    assert_eq!(positions(&entries), [0, second.0]);
    assert_eq!(entries[0].kind, EntryKind::Trimmed);
    assert_eq!(log.stream_trimmed(STREAM).await.unwrap(), second);
}

/// GC-8: the sequencer names all records here, so no index tells the reader of the trim.
#[tokio::test(start_paused = true)]
async fn a_record_that_another_stream_keeps_does_not_hide_a_trim() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    log.append_to("both", &[STREAM, OTHER]).await.unwrap();
    log.append_to("dead", &[STREAM]).await.unwrap();
    let kept = log.append_to("kept", &[STREAM]).await.unwrap();
    trim_at(&cluster, "u-00", &[STREAM], kept).await;

    let entries = read(&log, 0).await;
    let others = log
        .read_stream(OTHER, Span::new(Position::FIRST, kept), None)
        .await
        .unwrap();

    assert_eq!(positions(&entries), [0, 2]);
    assert_eq!(entries[0].kind, EntryKind::Trimmed);
    assert_eq!(positions(&others), [0]);
    assert_eq!(others[0].payload().unwrap(), "both");
}

/// Found by the simulator: the reader took a later tombstone for progress, and never learnt that a
/// new term must list the restarted unit.
#[tokio::test(start_paused = true)]
async fn a_tombstone_behind_a_record_does_not_hide_a_restarted_unit() {
    let cluster = Cluster::parallel(2);
    let writer = cluster.client(Role::Trusted);
    writer.append_to("kept", &[STREAM]).await.unwrap();
    let to = writer.append_to("dead", &[OTHER]).await.unwrap().next();
    // Unlike a trim, this gives the unit no watermark.
    let trims = vec![(
        StreamTrim { stream: OTHER, to },
        Backpointers::Known(vec![]),
    )];
    cluster
        .command("u-00", UnitRequest::LearnTrims { trims }, Payload::new())
        .await;
    cluster.restart_unit("u-01");

    let entries = cluster
        .client(Role::Control)
        .read_some(Span::new(Position::FIRST, to))
        .await
        .unwrap();

    assert_eq!(entries[0].payload().unwrap(), "kept");
}
