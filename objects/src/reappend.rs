//! Records that must not be appended again at another position.

use milonga_wire::StreamId;

use crate::Object;
use crate::codec::{EncodedChange, ObjectRecord, WideRecord};
use crate::directory::DirectoryState;
use crate::retention::RetentionState;
use crate::snapshot::stream_of;

/// True for a record that does harm at another position: snapshots and roll-backs refer to
/// positions, and a late change of a name would hit another object. Those name their own stream, so
/// records of other programs are not taken for them.
pub fn is_bound_to_position(streams: &[StreamId], record: &[u8]) -> bool {
    let internal = [DirectoryState::KIND, RetentionState::KIND].map(StreamId::of_name);
    let refers_to_positions = match ObjectRecord::parse(record) {
        Ok(ObjectRecord::Manifest(manifest)) => streams.contains(&stream_of(&manifest.object)),
        Ok(ObjectRecord::Commit(commit)) => commit.writes.iter().any(|write| {
            matches!(write.change, EncodedChange::Reset(_))
                && streams.contains(&commit.object(write.object).stream)
        }),
        Ok(ObjectRecord::Wide(..)) => !matches!(
            WideRecord::peek(record),
            None | Some(WideRecord::Part(_) | WideRecord::Abandon(_))
        ),
        Ok(ObjectRecord::End) => true,
        Ok(_) | Err(_) => false,
    };
    refers_to_positions || streams.iter().any(|stream| internal.contains(stream))
}
