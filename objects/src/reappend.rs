//! Records that must not be appended again at another position.

use milonga_wire::StreamId;

use crate::Object;
use crate::codec::{EncodedChange, ObjectRecord};
use crate::directory::DirectoryState;
use crate::retention::RetentionState;

/// True for a record that has its meaning only at its original position: snapshots, roll-backs and
/// decisions refer to other positions, and a late change of a name would hit another object.
pub fn is_bound_to_position(streams: &[StreamId], record: &[u8]) -> bool {
    let internal = [DirectoryState::KIND, RetentionState::KIND].map(StreamId::of_name);
    let refers_to_positions = || match ObjectRecord::parse(record) {
        Ok(ObjectRecord::Update(_) | ObjectRecord::Once(..)) | Err(_) => false,
        Ok(ObjectRecord::Commit(commit)) => {
            let mut changes = commit.writes.iter().map(|write| &write.change);
            changes.any(|change| matches!(change, EncodedChange::Reset(_)))
        }
        Ok(
            ObjectRecord::Decision(_)
            | ObjectRecord::Chunk(..)
            | ObjectRecord::Manifest(_)
            | ObjectRecord::Value(_),
        ) => true,
    };
    streams
        .iter()
        .any(|stream| internal.contains(stream) || refers_to_positions())
}
