//! Trims and fills, on a cluster in memory.

use milonga_wire::{Role, Term};

use super::*;
use crate::read::entry::EntryKind;
use crate::testing::Cluster;

#[tokio::test(start_paused = true)]
async fn a_trim_beyond_the_end_is_refused_and_one_below_it_says_what_it_achieved() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client(Role::Control);
    for _ in 0..6 {
        log.append("a").await.unwrap();
    }
    let beyond = log.trim(Position(7)).await;
    assert!(
        matches!(
            beyond,
            Err(TrimError::BeyondEnd {
                asked: Position(7),
                end: Position(6)
            })
        ),
        "{beyond:?}"
    );

    assert_eq!(log.trim(Position(3)).await.unwrap(), Position(3));
    assert_eq!(
        log.read(Position(2)).await.unwrap().kind,
        EntryKind::Trimmed
    );
    assert_eq!(log.read(Position(3)).await.unwrap().payload().unwrap(), "a");
    // The furthest trim counts, and its trim point is returned (H24).
    assert_eq!(log.trim(Position(1)).await.unwrap(), Position(3));
    assert_eq!(log.trim(Position(6)).await.unwrap(), Position(6));
    assert_eq!(log.append("b").await.unwrap(), Position(6));
}

/// No unit has to remember that a trimmed position was undecided.
#[tokio::test(start_paused = true)]
async fn a_trim_resolves_the_holes_below_it_first() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client(Role::Control);
    log.append("a").await.unwrap();
    cluster.burn(8, &[]);
    log.append("b").await.unwrap();

    assert_eq!(log.trim(Position(7)).await.unwrap(), Position(7));
    assert!(log.watermark().await.unwrap() >= Position(7));
    let entry = log.read(Position(7)).await.unwrap();
    assert_eq!(entry.kind, EntryKind::Junk { term: Term(0) });
}

#[tokio::test(start_paused = true)]
async fn an_explicit_fill_turns_a_hole_into_junk_and_keeps_a_record() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    cluster.burn(1, &[]);

    assert_eq!(log.fill(Position(0)).await.unwrap().payload().unwrap(), "a");
    let filled = log.fill(Position(1)).await.unwrap();
    assert_eq!(filled.kind, EntryKind::Junk { term: Term(0) });
    let beyond = log.fill(Position(2)).await;
    assert!(
        matches!(beyond, Err(TrimError::BeyondEnd { .. })),
        "{beyond:?}"
    );
}
