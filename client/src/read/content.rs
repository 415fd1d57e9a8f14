//! Turns the answers of servers into entries. Pure.

use milonga_wire::Span;

use crate::chain::UnitContent;
use crate::read::entry::{Entry, EntryKind};

/// Adds the entries of one final answer, one for each position.
pub(super) fn add_entries(entries: &mut Vec<Entry>, found: UnitContent) {
    let (span, kind) = match found {
        UnitContent::Data(head, payload) => {
            let kind = EntryKind::Data {
                term: head.term,
                stamp: head.stamp,
                time_ms: head.time_ms,
                streams: head.streams,
                payload: payload.into_bytes(),
            };
            entries.push(Entry {
                position: head.position,
                kind,
            });
            return;
        }
        UnitContent::Withheld(head) => (
            Span::one(head.position),
            EntryKind::Withheld {
                term: head.term,
                stamp: head.stamp,
                time_ms: head.time_ms,
                streams: head.streams,
            },
        ),
        UnitContent::Junk(span, term) => (span, EntryKind::Junk { term }),
        UnitContent::Trimmed(span) => (span, EntryKind::Trimmed),
        UnitContent::Collected(span) => (span, EntryKind::Collected),
        UnitContent::Unwritten(_) | UnitContent::Unknown(_) | UnitContent::Damaged(_) => return,
    };
    entries.extend(entries_of(span, &kind));
}

/// The same content for each position of `span`.
pub(super) fn entries_of(span: Span, kind: &EntryKind) -> impl Iterator<Item = Entry> {
    span.positions().map(|position| Entry {
        position,
        kind: kind.clone(),
    })
}
