//! Queries about objects and streams, and their pages.

use serde::{Deserialize, Serialize};

/// The namespaces of Kafka, or the keyspaces of etcd and the maps, by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SourcesQuery {
    /// A part of the name.
    pub filter: Option<String>,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// A namespace, a keyspace or a map.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct SourceRow {
    /// Its name.
    pub name: String,
    /// `kafka`, `etcd` or `map`.
    pub kind: String,
}

/// Streams, objects and topics with their bytes, largest first, as of a few seconds ago.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StreamsQuery {
    /// A part of the name.
    pub filter: Option<String>,
    /// Also lists the parts of objects, such as the partitions of topics.
    pub all: bool,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}
