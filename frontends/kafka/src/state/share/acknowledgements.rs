//! Checks the form of the acknowledgements that a member sends for a partition. Pure.

use milonga_store::topics::error::{AdminError, KafkaError};
use rangemap::RangeMap;

use crate::protocol::messages::share_groups::AcknowledgementBatch;

/// The verdict of a member on a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Acknowledgement {
    Accept,
    Release,
    Reject,
    /// The member needs more time.
    Renew,
}

/// Verdicts by offset.
pub(crate) type Acknowledgements = RangeMap<u64, Acknowledgement>;

/// Reads the batches for a partition. Only a request that announces renewals may have any.
pub(crate) fn parse_acknowledgements(
    batches: &[AcknowledgementBatch],
    has_renewals: bool,
) -> Result<Acknowledgements, AdminError> {
    let refuse = |why: &str| KafkaError::InvalidRequest.because(why.to_owned());
    let mut all = Acknowledgements::new();
    let mut last = -1;
    for batch in batches {
        if batch.first_offset <= last || batch.last_offset < batch.first_offset {
            return Err(refuse("the offsets of acknowledgements must ascend from 0"));
        }
        last = batch.last_offset;
        let first = batch.first_offset.cast_unsigned();
        let records = last.cast_unsigned() + 1 - first;
        let step = match batch.types.len() as u64 {
            1 => records,
            types if types == records => 1,
            _ => return Err(refuse("a batch needs one type, or one for each offset")),
        };

        for (number, code) in (0..).zip(&batch.types) {
            let verdict = match code {
                // 0 is for an offset whose record a compaction has removed.
                0 | 1 => Acknowledgement::Accept,
                2 => Acknowledgement::Release,
                3 => Acknowledgement::Reject,
                4 if has_renewals => Acknowledgement::Renew,
                _ => return Err(refuse("a type is unknown, or a renewal is not announced")),
            };
            all.insert(first + number..first + number + step, verdict);
        }
    }
    Ok(all)
}
