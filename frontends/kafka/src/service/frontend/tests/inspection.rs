//! The requests with which tools inspect producers and their transactions.

use milonga_store::topics::names::TopicPartitions;

use super::transactions::{begin, send, two_front_ends};
use super::*;
use crate::protocol::messages::producers::{
    DescribeProducersRequest, DescribeTransactionsRequest, ListTransactionsRequest,
};

/// Asks both front ends, as tools do. Returns each id with its state.
async fn list(fronts: &(Frontend, Frontend), request: &ListTransactionsRequest) -> String {
    let mut all = vec![];
    for front in [&fronts.0, &fronts.1] {
        let response = exchange(front, 2, request.clone()).await;
        assert_eq!(response.error_code, 0);
        let listed = response.transactions.into_iter();
        all.extend(listed.map(|it| format!("{}={}", it.transactional_id, it.state)));
    }
    all.sort();
    all.join(" ")
}

#[tokio::test(start_paused = true)]
async fn each_transaction_is_listed_once_if_it_passes_all_filters() {
    let fronts = two_front_ends().await;
    let front = &fronts.0;
    let idle = begin(front, "a").await;
    send(front, "ab", begin(front, "ab").await, 0)
        .await
        .unwrap();
    let done = begin(front, "c").await;
    send(front, "c", done, 0).await.unwrap();
    let ended = front.transactions().end_epoch(ANYONE, "c", done, true);
    ended.await.unwrap();
    front.namespace().clock().sleep(SECOND * 2).await;

    let all = "a=Empty ab=Ongoing c=CompleteCommit";
    for (states, producers, duration_filter, pattern, expected) in [
        (vec![], vec![], -1, "", all),
        (vec!["Ongoing"], vec![], -1, "", "ab=Ongoing"),
        (vec!["Nope"], vec![], -1, "", ""),
        (vec![], vec![idle.id], -1, "", "a=Empty"),
        (vec![], vec![], 1_000, "", "ab=Ongoing"),
        (vec![], vec![], 60_000, "", ""),
        (vec![], vec![], -1, "a|b", "a=Empty"),
        (vec!["Empty"], vec![], -1, "c", ""),
    ] {
        let request = ListTransactionsRequest {
            state_filters: states.into_iter().map(str::to_owned).collect(),
            producer_id_filters: producers,
            duration_filter,
            transactional_id_pattern: Some(pattern.to_owned()),
        };
        assert_eq!(list(&fronts, &request).await, expected, "{request:?}");
    }
    let invalid = ListTransactionsRequest {
        state_filters: vec!["Dead".into(), "Nope".into()],
        transactional_id_pattern: Some("a)|(b".into()),
        ..Default::default()
    };
    let refused = exchange(front, 2, invalid).await;
    assert_eq!(refused.error_code, 128);
    assert_eq!(refused.unknown_state_filters, ["Nope"]);
}

/// `kafka-transactions find-hanging` reports a transaction on which the two disagree.
#[tokio::test(start_paused = true)]
async fn a_partition_and_the_coordinator_describe_the_same_open_transaction() {
    let (coordinator, leader) = two_front_ends().await;
    write(&leader, "t", batch(PLAIN, 0, &["a"])).await.unwrap();
    let producer = begin(&coordinator, "p").await;
    for sequence in 0..2 {
        send(&leader, "p", producer, sequence).await.unwrap();
    }
    let topic = |partitions| TopicPartitions {
        name: "t".to_owned(),
        partitions,
    };

    let topics = vec![topic(vec![0, 0, 1])];
    let producers = exchange(&leader, 0, DescribeProducersRequest { topics }).await;
    let transactional_ids = vec!["p".into(), "unknown".into()];
    let request = DescribeTransactionsRequest { transactional_ids };
    let transactions = exchange(&coordinator, 0, request).await.transactions;

    let partitions = &producers.topics[0].partitions;
    assert!(partitions.iter().map(|it| it.error_code).eq([0, 3]));
    let active = partitions[0].active_producers.iter();
    let active = active.map(|it| {
        (
            it.producer_id,
            it.last_sequence,
            it.current_txn_start_offset,
        )
    });
    assert!(active.eq([(producer.id, 1, 1)]));
    let open = &transactions[0];
    assert_eq!((open.producer_id, open.timeout_ms), (producer.id, 5_000));
    assert_eq!(open.topics, [topic(vec![0])]);
    assert_eq!(transactions[1].error_code, 105);
}

/// Any user may send a pattern, and a large one is slow for each id.
#[tokio::test(start_paused = true)]
async fn matching_a_pattern_against_many_ids_yields_to_other_requests() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    for number in 0..320 {
        begin(&front, &format!("p{number}")).await;
    }
    let request = ListTransactionsRequest {
        transactional_id_pattern: Some("p.".into()),
        ..Default::default()
    };

    let mut listing = Box::pin(exchange(&front, 2, request));
    let mut polls = 0;
    let response = std::future::poll_fn(|context| {
        polls += 1;
        listing.as_mut().poll(context)
    })
    .await;

    assert_eq!(response.transactions.len(), 10);
    assert!(polls >= 20, "{polls}");
}
