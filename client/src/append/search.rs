//! Searches for records whose positions their client never received (PAR-14): units may have stored
//! them all the same.
//!
//! C3 depends on this as on `resume.rs`: a record that was not found is appended again.

use bytes::Bytes;
use milonga_wire::limits::BATCH_RECORDS_MAX;
use milonga_wire::{Position, SequencerReply, Span, Stamp, Term};

use crate::append::saved::RecordRange;
use crate::append::token::token_request;
use crate::cluster::calls::unexpected;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::EntryKind;

/// The start of the segment that the term after `term` opened. At or above it, no unit held
/// entries of `term` (H41). `None` if it is not known any more.
pub(crate) async fn term_end(log: &Log, term: Term) -> Result<Option<Position>, Unavailable> {
    let mut backoff = log.backoff();
    loop {
        match log.shared.layouts.decided_at(term.next()).await {
            Ok(next) => return Ok(next.map(|next| next.layout.open_segment().start)),
            Err(why) => log.on_error(&mut backoff, term.next(), why.into()).await?,
        }
    }
}

/// Finds records whose positions their client never received (PAR-14). In the same term, that
/// client asks the sequencer again. If the first request never came, it gets new positions,
/// which stay empty.
pub(crate) async fn locate(
    log: &Log,
    placed: RecordRange,
    stamp: Stamp,
) -> Result<Option<Position>, Unavailable> {
    let records = stamp.record.checked_add(placed.count);
    let Some(records) = records.filter(|records| *records <= BATCH_RECORDS_MAX) else {
        let why = format!("an append has at most {BATCH_RECORDS_MAX} records");
        return Err(Unavailable::Protocol(why));
    };

    let mut backoff = log.backoff();
    loop {
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        if layout.term > placed.term {
            let issued = (placed.term, placed.first);
            return find_batch(log, issued, stamp, placed.count).await;
        }
        if stamp.session != log.session() {
            let why = "until the next term, only the client that appended can find this out";
            return Err(Unavailable::Protocol(why.into()));
        }

        let empty = vec![Bytes::new(); records as usize];
        let first = Stamp { record: 0, ..stamp };
        let request = token_request(log.caller(), first, &[], &empty, Some(placed.first));
        let trouble = match log.ask_sequencer(layout, request).await {
            Ok(SequencerReply::Token(token)) => {
                return Ok(Some(token.first.plus(stamp.record.into())));
            }
            Ok(_) => unexpected(&"the sequencer"),
            Err(failure) => failure,
        };
        log.on_error(&mut backoff, layout.term, trouble.into())
            .await?;
    }
}

/// Searches the positions that `term` issued from `above` on for a batch of `count` records
/// whose first one has `stamp`, and returns its position. That term is over.
pub(crate) async fn find_batch(
    log: &Log,
    (term, above): (Term, Position),
    stamp: Stamp,
    count: u32,
) -> Result<Option<Position>, Unavailable> {
    let unknown = |why: &str| Unavailable::Protocol(why.into());
    let end = term_end(log, term).await?;
    let end = end.ok_or_else(|| unknown("the end of an earlier term is not known any more"))?;

    let mut rest = Span::new(above, end.max(above));
    let mut has_tombstone = false;
    let log = log.with_archive_reads(false);
    while !rest.is_empty() {
        let entries = log.read_some(rest).await?;
        for entry in &entries {
            match entry.kind {
                EntryKind::Data { stamp: found, .. } | EntryKind::Withheld { stamp: found, .. }
                    if (found.session, found.request) == (stamp.session, stamp.request) =>
                {
                    // Other records of the same append may have been appended alone.
                    let behind = found
                        .record
                        .checked_sub(stamp.record)
                        .filter(|behind| *behind < count);
                    let first = behind.and_then(|it| entry.position.0.checked_sub(it.into()));
                    if let Some(first) = first {
                        return Ok(Some(Position(first)));
                    }
                }
                EntryKind::Data { .. } | EntryKind::Withheld { .. } | EntryKind::Junk { .. } => {}
                // It is likelier to be of another stream, so the search goes on.
                EntryKind::Collected => has_tombstone = true,
                EntryKind::Trimmed | EntryKind::Unknown | EntryKind::Unwritten => {
                    return Err(unknown("its position may have been trimmed or lost"));
                }
            }
        }
        let Some(last) = entries.last() else { break };
        rest.start = last.position.next();
    }

    if has_tombstone {
        return Err(unknown("it may have been appended, and then trimmed"));
    }
    Ok(None)
}
