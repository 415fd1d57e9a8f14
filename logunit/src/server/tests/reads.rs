//! Reads that need the disk, beside commits.

use std::io::ErrorKind;

use milonga_host::memory_disk::{DiskOperation, OperationOutcome};

use super::*;

/// A unit with a record at position 0. `outcome` decides each later read of its disk.
async fn with_reads(
    mut outcome: impl FnMut(&UnitService) -> OperationOutcome + Send + 'static,
) -> Node {
    let node = Node::start().announced().await;
    assert_eq!(node.write(0, 0).await.unwrap().0, stored());

    let server = Arc::downgrade(&node.server);
    node.store
        .disk()
        .set_faults(Some(Box::new(move |operation| match operation {
            DiskOperation::Read { .. } => outcome(&server.upgrade().unwrap()),
            _ => OperationOutcome::Done,
        })));
    node
}

/// The caller may be the thread of a front end, or the one that also runs the sequencer.
#[tokio::test(start_paused = true)]
async fn a_read_that_misses_the_page_cache_holds_up_neither_its_caller_nor_a_commit() {
    let mut misses = [OperationOutcome::Fail(ErrorKind::WouldBlock); 2].into_iter();
    let node = with_reads(move |server| {
        assert!(server.core.try_lock().is_some() && server.turn.try_lock().is_ok());
        misses.next().unwrap_or(OperationOutcome::Done)
    })
    .await;

    let spans = vec![Span::one(Position(0))];
    let mut read = node.send(
        0,
        UnitRequest::Read {
            spans,
            bytes_max: 9,
            waits: false,
        },
    );

    assert!(read.try_recv().is_err());
    assert_eq!(read.await.unwrap().1, vec![0; 3].into());
}

/// FILE-14: the first attempt also fails if collection has just moved the record.
#[tokio::test(start_paused = true)]
async fn a_record_is_damaged_only_if_it_fails_again_while_nothing_can_move() {
    for (failures, damaged) in [(1, 0), (usize::MAX, 1)] {
        let mut failures = std::iter::repeat_n(OperationOutcome::Fail(ErrorKind::Other), failures);
        let node = with_reads(move |_| failures.next().unwrap_or(OperationOutcome::Done)).await;

        let answers = node.read(0, 1).await;

        assert_eq!(matches!(answers[0], ReadAnswer::Data(_)), damaged == 0);
        assert_eq!(node.server.describe().damaged, damaged);
    }
}

/// U4.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn durable_records_are_read_during_a_sync_and_those_of_its_batch_are_not() {
    let node = with_reads(|_| OperationOutcome::Done).await;
    let (has_begun, _go_on) = node.store.stall_next();
    let _stalled = node.write(0, 1);
    has_begun.recv().unwrap();

    let spans = vec![Span::new(Position(0), Position(2))];
    let mut read = node.send(
        0,
        UnitRequest::Read {
            spans,
            bytes_max: 9,
            waits: false,
        },
    );

    assert_eq!(read.try_recv().unwrap().1, vec![0; 3].into());
}

/// H29: otherwise a disk that only writes would stay in its chain.
#[tokio::test(start_paused = true)]
async fn a_unit_whose_read_hangs_answers_no_probe() {
    let node = Node::start().announced().await;
    let began = node.host.clock.now();
    *node.server.running_read.lock() = Some(RunningRead {
        began,
        probes: vec![],
    });
    node.ask(0, UnitRequest::Probe).await.unwrap();
    node.host.clock.sleep(READ_WAIT_MAX).await;

    let mut probe = node.send(0, UnitRequest::Probe);
    node.host.clock.sleep(READ_WAIT_MAX).await;

    assert!(probe.try_recv().is_err());
    node.server.release_probes();
    assert_eq!(unit(probe.await.unwrap().0), Ok(UnitReply::Probed));
}

/// Regression: it went from the reader's thread to the writer's and back for as long as commits
/// followed each other, so the hole was never filled.
#[tokio::test(start_paused = true)]
async fn a_read_that_begins_at_a_hole_waits_for_one_commit_only() {
    let mut miss = Some(OperationOutcome::Fail(ErrorKind::WouldBlock));
    let node = with_reads(move |server| {
        server.core.lock().is_committing = true;
        miss.take().unwrap_or(OperationOutcome::Done)
    })
    .await;
    let spans = [5, 0].map(|it| Span::one(Position(it))).into();
    node.server.core.lock().is_committing = true;

    let mut read = node.send(
        0,
        UnitRequest::Read {
            spans,
            bytes_max: 9,
            waits: false,
        },
    );
    node.server.core.lock().is_committing = false;
    for _ in 0..10 {
        yield_now().await;
    }

    assert_eq!(read.try_recv().unwrap().1, vec![0; 3].into());
}
