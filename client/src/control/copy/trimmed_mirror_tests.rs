//! Mirrors of a log whose streams are trimmed one by one (GC-12, GC-13).

use std::time::Duration;

use milonga_wire::{Backpointers, ClusterMode, Position, Role, Span};

use super::tombstone_tests::{
    SHORT, append, collect_up_to, content, delete_and_forget, replace_chain, short_to, trim_one,
    trim_point,
};
use crate::control::change::drive::change;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::mirror::{
    MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer, promote,
};
use crate::control::copy::source::SourceReader;
use crate::control::reconcile::appends::reconfigure;
use crate::control::tests::dead;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::{Log, TrimError, Unavailable};

/// A source and its mirror, with a client of each.
struct MirroredLog {
    original: Cluster,
    mirrored: Cluster,
    source: Log,
    mirror: Log,
}

impl MirroredLog {
    async fn new(original: Cluster, records: &str) -> Self {
        let mirrored = Cluster::another(2);
        let source = original.client(Role::Control);
        let mirror = mirrored.client(Role::Control);
        append(&source, records).await;
        Self {
            original,
            mirrored,
            source,
            mirror,
        }
    }

    async fn copy_all(&self) -> Result<u64, MirrorError> {
        let mut copier = MirrorCopier::begin(&self.source, &self.mirror, false).await?;
        copier.catch_up().await
    }

    async fn trim(&self) {
        MirrorTrimmer::default()
            .trim(&self.source, &self.mirror)
            .await
            .unwrap();
    }

    async fn compare(&self) {
        let end = self.mirror.end().await.unwrap().counter;
        let mut comparison = MirrorComparison::new(&self.source, &self.mirror, Position::FIRST);
        while comparison.position() < end {
            comparison.next().await.unwrap();
        }
    }

    /// Copies until all units have the records of the first batch, but not its tombstones.
    async fn copy_records_only(&self) {
        let gate = Gate::new();
        for unit in ["u-00", "u-01"] {
            self.mirrored
                .rule(once(unit, "copy-tombstones", Fault::Hold(gate.clone())));
        }
        tokio::select! {
            biased;
            copied = self.copy_all() => panic!("{copied:?}"),
            () = async { gate.arrived().await; gate.arrived().await; } => {}
        }
    }
}

/// GC-12: the last record stands for the snapshot.
#[tokio::test(start_paused = true)]
async fn a_mirror_trims_a_stream_once_it_has_what_replaces_the_records() {
    let pair = MirroredLog::new(Cluster::parallel(2), "skss").await;
    pair.copy_all().await.unwrap();
    append(&pair.source, "k").await;
    pair.source.trim_streams(&short_to(4)).await.unwrap();

    pair.trim().await;
    assert_eq!(content(&pair.mirrored, "u-01", 4).await, "skss");
    pair.compare().await;
    let refused = pair.mirror.trim_streams(&short_to(4)).await;
    assert!(matches!(refused, Err(TrimError::Mirror)), "{refused:?}");

    pair.copy_all().await.unwrap();
    pair.trim().await;
    assert_eq!(content(&pair.mirrored, "u-01", 5).await, "xkxk");
}

/// GC-13, from two chains.
#[tokio::test(start_paused = true)]
async fn a_new_mirror_copies_old_tombstones_and_can_then_be_promoted() {
    let pair = MirroredLog::new(Cluster::new(2, 2, 2), "sksskk").await;
    pair.source.trim_streams(&short_to(4)).await.unwrap();
    pair.original.burn(1, &[]);

    pair.copy_all().await.unwrap();

    assert_eq!(content(&pair.mirrored, "u-01", 6).await, "xkxkk");
    assert_eq!(trim_point(&pair.mirrored, "u-01").await, 4);
    pair.compare().await;
    let end = pair.mirror.end_of(&[SHORT]).await.unwrap();
    assert_ne!(
        end.streams[0].backpointers,
        Backpointers::Known(vec![]),
        "H39"
    );
    promote(&pair.mirror, Some(&pair.source)).await.unwrap();
    assert_eq!(pair.mirror.append("new").await.unwrap(), Position(7));
}

/// MIRROR-6. The next term must not open above the missing tombstones either.
#[tokio::test(start_paused = true)]
async fn an_overtaken_mirror_is_not_promoted_read_or_copied_until_it_has_caught_up() {
    let pair = MirroredLog::new(Cluster::parallel(2), "sksk").await;
    pair.source.trim_streams(&short_to(3)).await.unwrap();
    pair.copy_records_only().await;
    pair.mirrored.restart_sequencer("q-0");
    pair.mirrored.next_term().await;

    let read = pair.mirror.end().await;
    assert!(
        matches!(read, Err(Unavailable::Inconsistent(Position(4)))),
        "{read:?}"
    );
    let promoted = promote(&pair.mirror, None).await;
    assert!(
        matches!(promoted, Err(MirrorError::Inconsistent(_))),
        "{promoted:?}"
    );
    let third = Cluster::third().client(Role::Control);
    let copied = MirrorCopier::begin(&pair.mirror, &third, false).await.err();
    assert!(
        matches!(
            copied,
            Some(MirrorError::Source(Unavailable::Inconsistent(_)))
        ),
        "{copied:?}"
    );

    pair.copy_all().await.unwrap();
    assert_eq!(pair.mirrored.layout().settings.mode, ClusterMode::Mirror);
    assert_eq!(content(&pair.mirrored, "u-00", 4).await, "xkxk");
}

/// GC-13: the only unit with the trim point fails between its tombstone and that.
#[tokio::test(start_paused = true)]
async fn a_tombstone_of_an_earlier_term_is_read_again() {
    let pair = MirroredLog::new(Cluster::new(1, 2, 1), "sk").await;
    trim_one(&pair.original, "u-01", 1).await;
    let gate = Gate::new();
    pair.original
        .rule(once("u-01", "read", Fault::HoldReply(gate.clone())));
    let mut reader = SourceReader::new(&pair.source, Position::FIRST);
    let read = tokio::spawn(async move { reader.next_batch().await });
    gate.arrived().await;
    dead(&pair.original, "u-01");
    reconfigure(&pair.source, "a test", None).await.unwrap();
    gate.open();

    assert!(read.await.unwrap().unwrap().entries[0].payload().is_some());
}

#[tokio::test(start_paused = true)]
async fn millions_of_tombstones_are_mirrored_and_compared_in_few_requests() {
    const END: u64 = 4_000_000;
    let pair = MirroredLog::new(Cluster::new(1, 1, 1_024), "k").await;
    collect_up_to(&pair.original, &pair.source, END).await;
    let stripe_width = Some(1_024);
    change(
        &pair.mirror,
        &LayoutEdit {
            stripe_width,
            ..LayoutEdit::default()
        },
        "a test",
    )
    .await
    .unwrap();

    pair.copy_all().await.unwrap();
    append(&pair.source, "k").await;
    pair.copy_all().await.unwrap();
    pair.compare().await;

    assert_eq!(content(&pair.mirrored, "u-00", END + 1).await, "kxk");
    let reads = pair.original.seen("", "read");
    assert!(reads < 150, "{reads}");
    assert_eq!(pair.mirrored.layout().term.0, 4, "one mark is enough");
}

/// GC-13: after a forced promotion both clusters append at position 1, and one trims its record.
#[tokio::test(start_paused = true)]
async fn a_tombstone_does_not_match_a_live_record_of_another_history() {
    for is_source_trimmed in [false, true] {
        let pair = MirroredLog::new(Cluster::parallel(1), "k").await;
        pair.copy_all().await.unwrap();
        promote(&pair.mirror, None).await.unwrap();
        let (trimmed, other) = if is_source_trimmed {
            (&pair.source, &pair.mirror)
        } else {
            (&pair.mirror, &pair.source)
        };
        append(other, "k").await;
        append(trimmed, "s").await;
        trimmed.trim_streams(&short_to(2)).await.unwrap();

        let demoted = MirrorCopier::begin(&pair.mirror, &pair.source, true)
            .await
            .err();

        assert!(
            matches!(
                demoted,
                Some(MirrorError::Diverged(_) | MirrorError::Incomparable)
            ),
            "{demoted:?}"
        );
    }
}

/// GC-10: the mirror never sees the trim point.
#[tokio::test(start_paused = true)]
async fn a_mirror_deletes_and_forgets_a_stream_that_its_source_has_forgotten() {
    let pair = MirroredLog::new(Cluster::parallel(1), "sksk").await;
    pair.copy_all().await.unwrap();
    delete_and_forget(&pair.source, 4).await;
    pair.compare().await;

    pair.trim().await;
    assert_eq!(content(&pair.mirrored, "u-00", 4).await, "xkxk");

    pair.mirror.pause(Duration::from_secs(100)).await;
    pair.trim().await;
    assert!(pair.mirror.stream_trims().await.unwrap().is_empty());
}

/// The source's trims wait for the mirror, and the mirror's for the source, so neither would free
/// space if the deletion were not copied.
#[tokio::test(start_paused = true)]
async fn a_mirror_copies_into_its_reserve() {
    let pair = MirroredLog::new(Cluster::parallel(1), "ssk").await;
    pair.mirrored.in_reserve("u-01");

    // The copier learns of the full disk from its first write.
    pair.copy_all().await.unwrap();
    append(&pair.source, "k").await;
    pair.copy_all().await.unwrap();

    assert_eq!(content(&pair.mirrored, "u-01", 4).await, "sskk");
}

/// A comparison that fails ends the mirror's process.
#[tokio::test(start_paused = true)]
async fn a_trim_that_has_reached_only_a_closed_segment_is_no_divergence() {
    let pair = MirroredLog::new(Cluster::parallel(1), "ssk").await;
    pair.copy_all().await.unwrap();
    replace_chain(&pair.original, &pair.source).await;
    pair.source.trim_streams(&short_to(1)).await.unwrap();

    trim_one(&pair.original, "u-00", 2).await;

    pair.compare().await;
}

/// MIRROR-6: the second chain has all its entries when the first still lacks its tombstones.
#[tokio::test(start_paused = true)]
async fn a_mirror_of_two_chains_continues_at_the_first_gap_of_either() {
    let pair = MirroredLog::new(Cluster::new(3, 1, 2), "kssskskk").await;
    let added = LayoutEdit {
        chains: vec![["n-0", "n-1"].map(|it| pair.mirrored.add_unit(it)).into()],
        ..LayoutEdit::default()
    };
    change(&pair.mirror, &added, "a test").await.unwrap();
    pair.source.trim_streams(&short_to(4)).await.unwrap();
    pair.copy_records_only().await;
    pair.mirrored.restart_sequencer("q-0");

    let layout = pair.mirrored.next_term().await;

    assert!(layout.open_segment().start <= Position(2));
    pair.copy_all().await.unwrap();
    pair.compare().await;
    promote(&pair.mirror, None).await.unwrap();
    let all = Span::new(Position::FIRST, Position(8));
    let read = pair.mirror.read_stream(SHORT, all, None).await.unwrap();
    let read: Vec<_> = read
        .iter()
        .map(|it| (it.position.0, it.is_trimmed()))
        .collect();
    assert_eq!(read, [(0, true), (5, false)]);
}
