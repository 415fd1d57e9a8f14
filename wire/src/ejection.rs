//! Ejections: sites that the cluster leaves out, because they work much worse than the others.
//!
//! A site is a machine, or a server that is a process of its own. Plain data: caretakers decide
//! (`milonga-client`, `control/health/outliers.rs`). No rule of safety depends on an ejection. It
//! only keeps removed units from returning while the cluster can do without them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ServerName;

/// The last ejection of one site.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Ejection {
    /// The machine, or the separate server.
    pub site: ServerName,
    /// Certificate name of the caretaker that ejected it. On machines, that is a machine's name.
    pub observer: ServerName,
    /// The evidence.
    pub symptom: Symptom,
    /// The number of its ejections in short succession, this one included.
    pub count: u32,
    /// Wall clock of the observer, in milliseconds since 1970. Only pauses may depend on it.
    pub at_ms: u64,
    /// True once the site may serve again. The entry then only keeps `count`.
    pub is_over: bool,
}

/// The way in which a site was worse than the others.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Symptom {
    /// Its durable writes were slow, and its other answers were not.
    SlowDisk {
        /// The mean time of the slow writes.
        write_ms: u32,
    },
    /// Its answers were late again and again: its process stood still, or packets were lost.
    Stalls {
        /// The sum of the delays.
        delayed_ms: u32,
        /// The time in which they occurred.
        within_ms: u32,
    },
    /// It did not answer the observer, though it answered a layout server.
    Unreachable,
    /// Its disk refused records, while the others had plenty of room.
    FullDisk,
}

/// Continues a sentence that begins with the site.
impl fmt::Display for Ejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let observer = &self.observer;
        match self.symptom {
            Symptom::SlowDisk { write_ms } => {
                write!(
                    f,
                    "took {write_ms} ms for a durable write, far longer than the others"
                )
            }
            Symptom::Stalls {
                delayed_ms,
                within_ms,
            } => write!(
                f,
                "kept {observer} waiting for {delayed_ms} of {within_ms} ms, unlike the others"
            ),
            Symptom::Unreachable => {
                write!(f, "did not answer {observer}, though others reached it")
            }
            Symptom::FullDisk => f.write_str("had a full disk, while the others had room"),
        }
    }
}
