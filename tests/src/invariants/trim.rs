//! I7: only trims remove positions, and a completed trim has removed everything below its trim
//! point.
//!
//! H23, H24: a trim used a position that no client had named, or reported success and did nothing.

use milonga_wire::Position;

use crate::history::{Call, Completion, Observation, Operation};

/// The highest trim that was requested before `moment`.
pub fn asked_before(history: &[Operation], moment: u64) -> Position {
    let trims = history.iter().filter(|operation| operation.asked < moment);
    let points = trims.filter_map(|operation| match operation.call {
        Call::Trim { to } => Some(to),
        Call::Append { .. }
        | Call::Read { .. }
        | Call::ReadStream { .. }
        | Call::End
        | Call::TrimStream(_) => None,
    });
    points.max().unwrap_or_default()
}

/// The highest trim that was requested before `read` returned, of the log or of the stream read.
pub fn asked_for(history: &[Operation], read: &Operation) -> Position {
    let of_log = asked_before(history, read.told_at());
    let Call::ReadStream { stream, .. } = read.call else {
        return of_log;
    };
    let earlier = history.iter().filter(|it| it.asked < read.told_at());
    let points = earlier.filter_map(|it| it.trim_of(stream));
    points.fold(of_log, Position::max)
}

/// Finds positions removed without a trim, trims without an effect, and trims that went too far.
pub fn check(history: &[Operation]) -> Vec<String> {
    let mut violations = vec![];
    let mut done: Vec<(u64, Position)> = vec![];
    for operation in history {
        let Some((told, Completion::Trimmed(point))) = operation.told else {
            continue;
        };
        done.push((told, point));
        let most = asked_before(history, told);
        if point > most {
            violations.push(format!(
                "I7: a trim achieved {point}, where {most} was the most asked for"
            ));
        }
    }
    for read in history {
        let achieved = done
            .iter()
            .filter(|(told, _)| *told < read.asked)
            .map(|(_, point)| *point)
            .max()
            .unwrap_or_default();
        let most = asked_for(history, read);
        for (position, seen) in read.seen() {
            if *seen == Observation::Trimmed && *position >= most {
                violations.push(format!(
                    "I7: position {position} is trimmed, above every trim"
                ));
            }
            let is_deleted = matches!(seen, Observation::Trimmed | Observation::Collected);
            if !is_deleted && *position < achieved {
                let client = read.client;
                let asked = read.asked;
                violations.push(format!(
                    "I7: position {position} lies below a trim to {achieved} and was read as {seen:?} by client {client}, asked at {asked}"
                ));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Value;
    use crate::invariants::made_up::{read, trim};

    #[test]
    fn a_trim_that_did_nothing_is_found() {
        let history = [trim(0, 5, 5), read(1, 4, Observation::Data(Value(1)))];
        assert_eq!(check(&history).len(), 1);
    }

    #[test]
    fn a_record_that_is_missing_without_a_trim_is_found() {
        assert_eq!(check(&[read(0, 4, Observation::Trimmed)]).len(), 1);
        assert_eq!(
            check(&[trim(0, 4, 4), read(1, 4, Observation::Trimmed)]).len(),
            1
        );
        assert_eq!(check(&[trim(0, 4, 9)]).len(), 1);
    }
}
