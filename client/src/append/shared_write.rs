//! Lets the small batches of a round share their writes (`chain/together.rs`).

use std::sync::Arc;

use milonga_wire::DecidedLayout;

use crate::chain::{ChainClient, NewSlice, WriteFailure, WriteResult};
use crate::log::Log;

/// Like [`ChainClient::write`], together with the slices whose tokens have arrived with this one's.
pub(super) async fn write_shared(
    log: &Log,
    decided: &Arc<DecidedLayout>,
    chain: &ChainClient<'_>,
    new: &NewSlice,
) -> Result<WriteResult, WriteFailure> {
    let (outcome, is_first) = log.shared.shared_writes.add(decided, chain, new);
    if is_first {
        log.background(|log| Box::pin(send_oldest(log)));
    }

    let Err(shared) = outcome.await.unwrap_or_else(|_| Err(Arc::default())) else {
        return Ok(WriteResult::Complete);
    };

    let is_absent = shared.is_absent;
    if let Some(error) = &shared.unanswered {
        return Err(WriteFailure {
            error: error.clone(),
            is_absent,
        });
    }
    Box::pin(chain.write(new))
        .await
        .map_err(|alone| WriteFailure {
            is_absent: is_absent && alone.is_absent,
            ..alone
        })
}

async fn send_oldest(log: Log) {
    // Tasks that are ready to run still add their slices.
    tokio::task::yield_now().await;
    let write = log.shared.shared_writes.take();
    let chain = ChainClient {
        calls: &write.calls,
        ..log.chain(&write.decided.layout, &write.chain)
    };
    chain.write_together(write.content).await;
}

#[cfg(test)]
mod tests {
    use milonga_host::join_all;
    use milonga_wire::{Position, Refusal, Role, StreamId};

    use crate::testing::{Cluster, Fault, Gate, Slot, once};

    const UNITS: [&str; 3] = ["u-00", "u-01", "u-02"];
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    /// Appends to four streams at once, and checks that all units have all records.
    async fn append_round(cluster: &Cluster) -> Vec<Position> {
        let log = &cluster.client(Role::Trusted);
        log.layout().await.unwrap();
        let append = |name: &'static str| async move {
            log.append_to(name, &[StreamId::of_name(name)])
                .await
                .unwrap()
        };
        let mut positions = join_all(NAMES.map(append)).await;
        for (name, position) in NAMES.iter().zip(&positions) {
            for unit in UNITS {
                assert!(matches!(
                    cluster.slot(unit, position.0),
                    Some(Slot::Data(..))
                ));
            }
            assert_eq!(log.read(*position).await.unwrap().payload().unwrap(), name);
        }
        positions.sort();
        positions
    }

    fn both_modes() -> [Cluster; 2] {
        [Cluster::new(1, 3, 1), Cluster::parallel(3)]
    }

    #[tokio::test(start_paused = true)]
    async fn appends_to_different_streams_share_one_write_to_each_unit() {
        for cluster in both_modes() {
            append_round(&cluster).await;

            assert_eq!(UNITS.map(|unit| cluster.seen(unit, "write")), [1; 3]);
        }
    }

    /// G4.
    #[tokio::test(start_paused = true)]
    async fn a_shared_write_that_fails_at_one_unit_stores_each_record_once() {
        let faults = [
            || Fault::LoseReply,
            || Fault::LoseRequest,
            || Fault::Refuse(Refusal::malformed("one slice")),
        ];
        for fault in faults {
            for unit in UNITS {
                for cluster in both_modes() {
                    cluster.rule(once(unit, "write", fault()));

                    assert_eq!(append_round(&cluster).await, [0, 1, 2, 3].map(Position));
                }
            }
        }
    }

    /// G2, G4.
    #[tokio::test(start_paused = true)]
    async fn a_filled_position_costs_only_its_own_slice_of_a_shared_write() {
        for (cluster, held) in both_modes().into_iter().zip([1, 3]) {
            let gate = Gate::new();
            for unit in &UNITS[..held] {
                cluster.rule(once(unit, "write", Fault::Hold(gate.clone())));
            }
            let fill = async {
                gate.arrived().await;
                cluster
                    .client(Role::Trusted)
                    .read(Position(1))
                    .await
                    .unwrap();
                gate.open();
            };

            let (positions, ()) = futures_util::future::join(append_round(&cluster), fill).await;

            assert_eq!(positions, [0, 2, 3, 4].map(Position));
        }
    }
}
