//! Acknowledgements and sessions.

use milonga_store::topics::error::KafkaError;

use super::acknowledgements::parse_acknowledgements;
use super::sessions::{CLOSING, OPENING, SESSIONS_MAX, SessionStep, ShareClient, ShareSessions};
use crate::protocol::messages::share_groups::AcknowledgementBatch;

#[test]
fn acknowledgements_ascend_and_have_known_types() {
    let is_valid = |batches: &[(i64, i64, &[i8])]| {
        let batches =
            batches
                .iter()
                .map(|&(first_offset, last_offset, types)| AcknowledgementBatch {
                    first_offset,
                    last_offset,
                    types: types.to_vec(),
                });
        parse_acknowledgements(&batches.collect::<Vec<_>>(), false).is_ok()
    };
    assert!(is_valid(&[(0, 2, &[0, 2, 3]), (3, i64::MAX, &[1])]));
    assert!(!is_valid(&[(0, 2, &[1]), (2, 3, &[1])]));
    for wrong in [
        (-1, 0, &[1][..]),
        (2, 1, &[1]),
        (0, 0, &[]),
        (0, 2, &[1, 1]),
        (0, 0, &[4]),
    ] {
        assert!(!is_valid(&[wrong]), "{wrong:?}");
    }
}

#[test]
fn sessions_count_their_requests_and_are_limited() {
    let mut sessions = ShareSessions::default();
    let mut send = |member: usize, epoch| {
        let client = ShareClient {
            group: "g".to_owned(),
            member: member.to_string().into(),
        };
        let step = SessionStep {
            epoch,
            is_fetch: true,
            connection: (member % 10_000) as u64,
            ..SessionStep::default()
        };
        KafkaError::code_of(&sessions.advance(&client, step))
    };
    assert_eq!(
        [1, OPENING, 1, 1, 2, CLOSING, 3].map(|it| send(0, it)),
        [122, 0, 0, 123, 0, 0, 122]
    );

    let greedy: Vec<_> = (0..200)
        .map(|it| it * 10_000)
        .filter(|it| send(*it, OPENING) == 0)
        .collect();
    assert_eq!(greedy.len(), 125);
    assert!(greedy.into_iter().all(|member| send(member, CLOSING) == 0));
    assert!((0..SESSIONS_MAX).all(|member| send(member, OPENING) == 0));
    assert_eq!(
        [send(SESSIONS_MAX, OPENING), send(0, 1), send(0, OPENING)],
        [133, 0, 0]
    );
}

/// LIMIT-1. The limit of a connection alone lets sixteen of them take all sessions.
#[test]
fn a_user_with_many_connections_leaves_sessions_to_the_others() {
    let mut sessions = ShareSessions::default();
    let mut open_all = |user: &str| {
        let opened = (0..SESSIONS_MAX as u64).take_while(|connection| {
            let client = ShareClient {
                group: user.to_owned(),
                member: connection.to_string().into(),
            };
            let step = SessionStep {
                connection: *connection,
                user: Some(user.into()),
                is_fetch: true,
                ..SessionStep::default()
            };
            sessions.advance(&client, step).is_ok()
        });
        opened.count()
    };

    assert_eq!([open_all("ann"), open_all("bob")], [1_500, 375]);
}
