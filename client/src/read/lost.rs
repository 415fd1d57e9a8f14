//! Reads positions that an operator declared lost. They return at once instead of waiting for data
//! that no unit holds.
//!
//! The layout names the ranges. Entries that some unit of the chain still holds are recovered as
//! everywhere else. All others are junk from the term of the declaration on, even before a control
//! client has written the junk: every listed unit has answered in that term or a later one, and no
//! other unit can return the entry.

use milonga_host::join_all;
use milonga_wire::{Layout, Position, Span};

use crate::log::Log;
use crate::read::content::entries_of;
use crate::read::entry::{Entry, EntryKind};

/// Reads `span`, which a unit does not know, as far from its start as the outcome is final.
/// Returns junk for positions that were declared lost and that no unit of the chain holds.
pub(crate) async fn read_lost(log: &Log, layout: &Layout, span: Span) -> Option<Vec<Entry>> {
    let closed = Span::new(Position::FIRST, layout.open_segment().start);
    let lost = layout
        .lost_around(span.start)?
        .intersect(span)
        .intersect(closed);
    let (chain, _, slice) = layout.slices(lost).next()?;

    let chain = log.chain(layout, chain);
    let asked = [slice];
    let asked = &asked;
    // Nothing behind a unit's first record matters.
    let reads = chain.units().map(|unit| chain.read_prefix(unit, asked, 0));

    let mut end = slice.end;
    for found in join_all(reads).await {
        for found in found.ok()?.0 {
            if found.is_final() {
                end = end.min(found.span().start);
            }
        }
    }
    let unheld = Span::new(slice.start, end);
    let junk = EntryKind::Junk { term: layout.term };
    (!unheld.is_empty()).then(|| entries_of(unheld, &junk).collect())
}
