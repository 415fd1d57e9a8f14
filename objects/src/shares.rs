//! The bytes that count for each stream, in lists and in the limits of users.

use milonga_client::StreamUsage;

use crate::directory::DirectoryState;
use crate::{Objects, PlayError};

/// The kinds of the objects that take part in the transactions of all topics. A record that they
/// share with a partition counts for that, which keeps it much longer.
const YIELDING_KINDS: [&str; 3] = ["etcd", "kafka", "kafka-transactions"];

/// The usage of all streams, in which each byte counts once.
pub(crate) async fn stream_shares(objects: &Objects) -> Result<Vec<StreamUsage>, PlayError> {
    let find_yielding = |listed: &DirectoryState| {
        let entries = listed.all().map(|(_, entry)| entry);
        let yielding = entries.filter(|entry| YIELDING_KINDS.contains(&entry.kind.as_str()));
        yielding.map(|entry| entry.stream).collect()
    };
    let yielding: Vec<_> = objects.directory().read(find_yielding).await?;
    Ok(objects.log().stream_shares(&yielding).await?)
}
