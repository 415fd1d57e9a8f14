//! Promotion: a mirror begins to take appends, and gives up what only its source needed.

use std::fmt;

use milonga_client::control::transfer::{self, MirrorError};
use milonga_client::{Log, Position, Span, Term, Unavailable};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::{RetentionError, RetentionPolicy};
use milonga_objects::{Cursors, Objects};

use super::cursors::{copied_mirror_cursors, cursor_of};

/// Positions below the end of a promoted cluster that are searched for the last record.
const SEARCH_MAX: u64 = 1_024;

/// The point at which a former mirror took over.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Promotion {
    /// The first term in which it takes appends.
    pub term: Term,
    /// The first position above the records of its source.
    pub end: Position,
    /// The time of the last record that it has of its source, in milliseconds since 1970.
    pub last_time_ms: Option<u64>,
}

/// A promotion did not finish, or was not needed. It is safe to repeat.
#[derive(Debug, thiserror::Error)]
pub enum PromotionError {
    /// The cluster takes appends already. The last steps of an earlier promotion were repeated.
    #[error("the cluster is not a mirror, and already takes appends")]
    NotMirror,
    /// The mirror could not be read, before or after it took over.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The handover failed. The source may have stopped its appends.
    #[error(transparent)]
    Handover(#[from] MirrorError),
}

/// A finding about the objects and cursors of a promoted cluster.
#[derive(Debug)]
pub enum PromotionNotice {
    /// The snapshots of the objects with these names were not copied, so the objects were removed.
    LostObjects(Vec<String>),
    /// The search for such objects failed.
    ObjectsUnchecked(RetentionError),
    /// An object was kept, but lacks records.
    IncompleteObject(IncompleteObject),
    /// The cursor of this name belongs to another mirror of the source. It blocks trims until that
    /// mirror follows this cluster, or the cursor is deleted.
    OtherMirror(String),
}

/// The name of an object whose snapshot refers to records that a mirror lacks.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct IncompleteObject(pub String);

impl fmt::Display for IncompleteObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "object {} may lack old values or records: the mirror has not caught up, or a trim was forced",
            self.0
        )
    }
}

/// Lets `mirror` take appends. With a `source`, its appends are stopped first, and its remaining
/// records are copied. Without one, the records that were not copied yet are lost.
///
/// # Errors
/// [`PromotionError`].
pub async fn promote(
    mirror: &Log,
    source: Option<&Log>,
    notice: &(dyn Fn(PromotionNotice) + Send + Sync),
) -> Result<Promotion, PromotionError> {
    let decided = if mirror.newest_layout().await?.layout.settings.is_mirror() {
        Some(transfer::promote(mirror, source).await?)
    } else {
        None
    };

    // Also if it is no mirror: an earlier run may have been interrupted here.
    if source.is_none() {
        remove_lost_objects(mirror, notice).await;
    }
    forget_source(mirror).await;

    let layout = &decided.ok_or(PromotionError::NotMirror)?.layout;
    let end = layout.open_segment().start;
    let cursors = Cursors::of(&Objects::new(mirror));
    for name in copied_mirror_cursors(&cursors, end)
        .await
        .unwrap_or_default()
    {
        notice(PromotionNotice::OtherMirror(name));
    }

    Ok(Promotion {
        term: layout.term,
        end,
        // Only for display. An error would keep the caller from its own last steps.
        last_time_ms: last_time(mirror, end.0).await.unwrap_or_default(),
    })
}

/// The incomplete objects of a mirror; none if they cannot be read.
pub(crate) async fn incomplete_objects(mirror: &Log) -> Vec<IncompleteObject> {
    let policy = RetentionPolicy::of(&Objects::new(mirror));
    let names = policy.find_incomplete().await.unwrap_or_default();
    names.into_iter().map(IncompleteObject).collect()
}

/// Removes the objects whose snapshots were not copied yet, and names them.
async fn remove_lost_objects(promoted: &Log, notice: &(dyn Fn(PromotionNotice) + Send + Sync)) {
    let policy = RetentionPolicy::of(&Objects::new(promoted));
    match policy.remove_lost().await {
        Ok(lost) if lost.is_empty() => {}
        Ok(lost) => notice(PromotionNotice::LostObjects(lost)),
        Err(why) => notice(PromotionNotice::ObjectsUnchecked(why)),
    }
    for object in incomplete_objects(promoted).await {
        notice(PromotionNotice::IncompleteObject(object));
    }
}

/// Removes the copied cursor of a promoted mirror: it would keep records for a mirror that no
/// longer exists.
async fn forget_source(promoted: &Log) {
    let cursors = Cursors::of(&Objects::new(promoted));
    let name = cursor_of(promoted);
    let _ = cursors.remove(&name, CursorCondition::Always).await;
}

/// The time of the last record below `end`.
async fn last_time(log: &Log, end: u64) -> Result<Option<u64>, Unavailable> {
    let from = end.saturating_sub(SEARCH_MAX);
    let entries = log
        .read_range(Span::new(Position(from), Position(end)))
        .await?;
    Ok(entries
        .iter()
        .rev()
        .find_map(milonga_client::Entry::time_ms))
}
