//! The cursors by which mirrors keep their source from trimming records that they have not copied.

use milonga_client::{Log, Position};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::RetentionError;
use milonga_objects::{Cursors, Objects, PlayError};

/// The name of a mirror's cursor: this prefix, and this many digits of its cluster's id.
const CURSOR_PREFIX: &str = "milonga/mirror-";
const CURSOR_DIGITS: usize = 8;

/// Name of the cursor that a mirror has in its source: retention keeps uncopied records.
pub(crate) fn cursor_of(mirror: &Log) -> String {
    let mut name = format!("{CURSOR_PREFIX}{}", mirror.caller().cluster);
    name.truncate(CURSOR_PREFIX.len() + CURSOR_DIGITS);
    name
}

/// True if `name` has the form of the name of a mirror's cursor.
pub fn is_mirror_cursor(name: &str) -> bool {
    let is_id = |id: &str| id.len() == CURSOR_DIGITS && id.bytes().all(|it| it.is_ascii_hexdigit());
    name.strip_prefix(CURSOR_PREFIX).is_some_and(is_id)
}

/// Names of the cursors of mirrors that came with the positions below `end`, and have not moved
/// since.
pub(crate) async fn copied_mirror_cursors(
    cursors: &Cursors,
    end: Position,
) -> Result<Vec<String>, PlayError> {
    let copied = cursors
        .all()
        .await?
        .into_iter()
        .filter(|(name, cursor)| is_mirror_cursor(name) && cursor.version < end);
    Ok(copied.map(|(name, _)| name).collect())
}

/// Removes the cursors of mirrors from a log that is restored up to `end`. They follow the
/// original, so their cursors would never move here, and block retention.
pub(crate) async fn remove_mirror_cursors(restored: &Log, end: Position) {
    let cursors = Cursors::of(&Objects::new(restored));
    let removed = async {
        for name in copied_mirror_cursors(&cursors, end).await? {
            cursors.remove(&name, CursorCondition::Always).await?;
        }
        Ok::<_, RetentionError>(())
    };
    if let Err(why) = removed.await {
        tracing::warn!(%why, "cursors of mirrors may block retention; see `milonga cursor list`");
    }
}
