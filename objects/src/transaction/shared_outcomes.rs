//! Packs the outcomes of many transactions into few records. Pure.
//!
//! Such a record is in all streams of its transactions, and names those of each. It stands for one
//! decision for each of them, so the rules for decisions apply unchanged (10.6).

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Position, StreamId};

use crate::codec::{self, LISTED_COMMITS_MAX, ListedCommit};

/// Encodes that the transactions at these positions, in these streams, have committed. Returns each
/// record with its streams.
pub(crate) fn pack(mut commits: &[(Position, Vec<StreamId>)]) -> Vec<(Bytes, Vec<StreamId>)> {
    let mut records = vec![];
    while !commits.is_empty() {
        let mut union = BTreeSet::new();
        let mut count = 0;
        for (_, own) in commits.iter().take(LISTED_COMMITS_MAX) {
            let added = own.iter().filter(|it| !union.contains(*it)).count();
            if union.len() + added > STREAMS_PER_ENTRY_MAX {
                break;
            }
            union.extend(own.iter().copied());
            count += 1;
        }
        assert!(count > 0, "a wide transaction has no decision");

        let listed = commits[..count]
            .iter()
            .map(|(of, own)| ListedCommit::new(*of, own, &union));
        records.push((
            codec::committed(listed.collect()),
            union.into_iter().collect(),
        ));
        commits = &commits[count..];
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{ObjectRecord, TransactionOutcome};

    fn stream(number: u64) -> StreamId {
        StreamId::of_name(&number.to_string())
    }

    #[test]
    fn each_commit_comes_back_with_its_own_streams_from_as_few_records_as_the_limits_allow() {
        for (count, partitions, expected) in [(1_024, 63, 1), (1_025, 63, 2), (64, 64, 2)] {
            let commits: Vec<_> = (0..count)
                .map(|it| {
                    let streams = BTreeSet::from([stream(100), stream(it % partitions)]);
                    (Position(it), Vec::from_iter(streams))
                })
                .collect();
            let records = pack(&commits);
            assert_eq!(records.len(), expected);

            let mut found = vec![];
            for (record, mut streams) in records {
                streams.reverse();
                for (own, it) in ObjectRecord::parse(&record).unwrap().decisions(streams) {
                    assert_eq!(it.verdict, TransactionOutcome::Committed);
                    found.push((it.of, own));
                }
            }
            assert_eq!(found, commits);
        }
    }

    /// AUTH-42: a writer decides nothing in streams that its record is not in.
    #[test]
    fn a_record_keeps_its_bytes_and_names_only_its_own_streams() {
        let (record, _) = pack(&[(Position(300), vec![stream(1), stream(2)])]).remove(0);
        assert_eq!(record.as_ref(), [1, 9, 1, 172, 2, 3]);

        let found = ObjectRecord::parse(&record)
            .unwrap()
            .decisions(vec![stream(1)]);
        assert_eq!(found[0].0, [stream(1)]);
    }
}
