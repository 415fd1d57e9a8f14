//! The unit's shell: resets, scrubbing, and unknown positions.

use std::time::Duration;

use super::*;

/// U12, H14: requests for the old identity are refused, also those admitted before the reset.
#[tokio::test(start_paused = true)]
async fn a_reset_unit_refuses_requests_for_its_old_identity() {
    let node = Node::with(&[Some(1)], 1 << 20).announced().await;
    node.write(0, 0).await.unwrap().0.unwrap();
    let old = node.server.describe().identity;
    let reset = |of| WireRequest::Unit(UnitRequest::Reset { of });
    let ask = |head| node.send_as(Role::Control, head, Payload::new());
    let in_use = ask(node.head(0, reset(old))).await.unwrap().0;
    assert_eq!(in_use, Err(Refusal::InUse { term: Term(0) }));
    node.ask(1, UnitRequest::Seal).await.unwrap();
    let early = ask(node.head(0, reset(old))).await.unwrap().0;
    assert!(matches!(early, Err(Refusal::StaleTerm { .. })), "{early:?}");
    let another = ask(node.head(1, reset(Identity([7; 16])))).await.unwrap().0;
    assert!(
        matches!(another, Err(Refusal::WrongServer { .. })),
        "{another:?}"
    );
    for role in [Role::Trusted, Role::LogUnit] {
        let refused = node
            .send_as(role, node.head(1, reset(old)), Payload::new())
            .await
            .unwrap()
            .0;
        assert!(
            matches!(refused, Err(Refusal::WrongRole { .. })),
            "{refused:?}"
        );
    }

    let stale = node.head(1, WireRequest::Unit(UnitRequest::Probe));
    let busy = node.server.turn.lock().await;
    let done = ask(node.head(1, reset(old)));
    // Ends once the reset waits for its turn. The command comes behind it.
    node.host.clock.sleep(Duration::from_millis(1)).await;
    let waits = ask(stale.clone());
    drop(busy);
    let done = unit(done.await.unwrap().0);
    let identity = node.server.describe().identity;
    let incarnation = node.server.describe().incarnation;
    assert_eq!(
        done,
        Ok(UnitReply::Reset {
            identity,
            incarnation
        })
    );
    assert_ne!(identity, old);
    let spans = vec![Span::one(Position(0))];
    let read = UnitRequest::Read {
        spans,
        bytes_max: 9,
        waits: false,
    };
    let late = [
        waits.await.unwrap().0,
        ask(stale).await.unwrap().0,
        ask(RequestHead {
            request: WireRequest::Unit(read),
            ..node.head(0, WireRequest::Describe)
        })
        .await
        .unwrap()
        .0,
    ];
    for late in &late[..2] {
        assert!(matches!(late, Err(Refusal::WrongServer { .. })), "{late:?}");
    }
    let unknown = ReadAnswer::Unknown(Span::one(Position(0)));
    assert_eq!(late[2], Ok(Reply::Unit(UnitReply::Read(vec![unknown]))));
    let described = node.server.describe();
    assert!(described.blank && described.term == Term(0) && described.end == Position(0));
    assert_eq!(described.state, ServerState::Blank);
}

/// U12, H14: a reset may rely on another cluster's layout, so the unit asks its own layout servers.
#[tokio::test(start_paused = true)]
async fn a_unit_that_its_own_layout_servers_list_is_not_reset() {
    let reset = |of| UnitRequest::Reset { of };
    for (newest, refusal) in [
        (Some(0), Refusal::InUse { term: Term(0) }),
        (None, Refusal::Unconfirmed { term: Term(14) }),
        (Some(13), Refusal::Unconfirmed { term: Term(14) }),
    ] {
        let node = Node::with(&[newest], 1 << 20).announced().await;
        node.write(0, 0).await.unwrap().0.unwrap();
        let of = node.server.describe().identity;
        assert_eq!(node.ask(14, reset(of)).await, Err(refusal));
        assert_eq!(node.server.describe().identity, of);
    }
}

/// U9, U12: after a failed reset the remaining content is unknown, so the unit answers nothing
/// until a restart.
#[tokio::test(start_paused = true)]
async fn a_reset_that_fails_leaves_a_unit_that_takes_no_commands() {
    let node = Node::with(&[Some(1)], 1 << 20);
    node.store.fail_next(CommitError::Failed("gone".to_owned()));
    let of = node.server.describe().identity;
    let failed = node.ask(0, UnitRequest::Reset { of }).await;
    assert!(
        matches!(failed, Err(Refusal::DiskFailed { .. })),
        "{failed:?}"
    );
    let probe = node.ask(0, UnitRequest::Probe).await;
    assert!(
        matches!(probe, Err(Refusal::DiskFailed { .. })),
        "{probe:?}"
    );
    assert_eq!(node.server.describe().identity, of);
}

/// Scrubbing finds damage while another replica still holds the record, and reports it.
#[tokio::test(start_paused = true)]
async fn scrubbing_finds_damage_in_unread_records() {
    let scrub = ScrubOptions {
        every: Duration::from_secs(60),
        bytes_per_second: 340, // Five records.
    };
    let node = Node::scrubbing(&[], 1 << 20, Some(scrub)).announced().await;
    for position in 0..40 {
        node.write(0, position).await.unwrap().0.unwrap();
    }
    let stripes = Stripes {
        span: Span::new(Position(0), Position(40)),
        width: 1,
        chains: 1,
        index: 0,
    };
    assert_eq!(
        node.ask(0, UnitRequest::Watermark { stripes }).await,
        Ok(UnitReply::Watermark(Position(40)))
    );
    node.store.rot(Position(30));
    node.host.clock.sleep(Duration::from_secs(4)).await;
    assert_eq!(node.server.describe().damaged, 0, "so far it has not come");
    node.host.clock.sleep(Duration::from_secs(70)).await;
    assert_eq!(node.server.describe().damaged, 1);
    assert_eq!(
        node.ask(0, UnitRequest::Watermark { stripes }).await,
        Ok(UnitReply::Watermark(Position(30))),
        "no watermark is above it"
    );
    let from = Position(0);
    let count_max = 9;
    let lacking = UnitRequest::Lacking {
        stripes,
        from,
        count_max,
    };
    let damaged = ReadAnswer::Damaged(Span::one(Position(30)));
    assert_eq!(
        node.ask(0, lacking).await,
        Ok(UnitReply::Lacking {
            spans: vec![damaged],
            next: None
        })
    );
}

/// U5: a restarted unit lists the positions that it lacks below its membership, in pages. Positions
/// never written are not among them.
#[tokio::test(start_paused = true)]
async fn unknown_positions_are_listed_in_pages() {
    let node = Node::start();
    node.ask(1, UnitRequest::Seal).await.unwrap();
    let start = Position(20);
    node.ask(
        1,
        UnitRequest::Announce {
            start,
            writes: WriteMode::Chain,
        },
    )
    .await
    .unwrap();
    let stripes = Stripes {
        span: Span::new(Position(0), Position(u64::MAX)),
        width: 4,
        chains: 2,
        index: 1,
    };
    let mut found = vec![];
    let mut from = Some(Position(0));
    while let Some(at) = from {
        let lacking = UnitRequest::Lacking {
            stripes,
            from: at,
            count_max: 2,
        };
        let Ok(UnitReply::Lacking { spans, next }) = node.ask(1, lacking).await else {
            panic!("no page");
        };
        assert!(spans.len() <= 2 && next > from || next.is_none());
        found.extend(spans);
        from = next;
    }
    let unknown = |start, end| ReadAnswer::Unknown(Span::new(Position(start), Position(end)));
    assert_eq!(found, [unknown(4, 8), unknown(12, 16)]);
}
