//! Threads that share a sequencer, in any order: clients that take positions and request the end,
//! confirmation rounds, a seal.

use milonga_host::sync::{in_any_order, spawn};

use super::*;

/// H43, I5: each request for the end is answered by a round that began after it, with an end above
/// every position issued before the request; or refused, once the term is sealed.
#[test]
fn in_any_order_ends_are_returned_and_lie_above_issued_positions() {
    in_any_order(|| async {
        let fixture = Arc::new(Fixture::serving().await);
        let layouts = spawn({
            let fixture = Arc::clone(&fixture);
            async move {
                loop {
                    for asked in fixture.calls().await {
                        asked.confirm();
                    }
                }
            }
        });
        let clients = [0, 1].map(|_| {
            let fixture = Arc::clone(&fixture);
            spawn(async move {
                let one = SequencerRequest::Tokens {
                    count: 1,
                    streams: vec![],
                    bytes: 0,
                };
                let issued = match fixture.ask(0, one).await.unwrap() {
                    Ok(Reply::Sequencer(SequencerReply::Token(token))) => token.first,
                    Err(Refusal::StaleTerm { .. }) => return,
                    other => panic!("{other:?}"),
                };
                match fixture.end(0).await.unwrap() {
                    Ok(Reply::Sequencer(SequencerReply::End { end, .. })) => assert!(end > issued),
                    Err(Refusal::StaleTerm { .. }) => {}
                    other => panic!("{other:?}"),
                }
            })
        });
        let sealed = fixture.ask(1, SequencerRequest::Seal).await.unwrap();
        assert!(sealed.is_ok(), "{sealed:?}");
        for client in clients {
            client.await.unwrap();
        }
        layouts.abort();
    });
}
