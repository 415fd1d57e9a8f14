//! Storage of a map's values: in memory, or in the log.

use indicatif::BinaryBytes;
use milonga_objects::map::{MapState, MapValue};
use milonga_objects::{Map, Object, Objects};
use serde::Serialize;

use super::failures::find_map;
use crate::cli::context::CommandContext;
use crate::cli::object::open_user_object;
use crate::failure::Outcome;
use crate::output::counted;
use crate::serve::size::parse_size;

/// New storage of values.
#[derive(Debug, clap::Args)]
pub(super) struct ValueStorage {
    /// Leaves new values of at least this size in the log; reads fetch them.
    #[arg(long, value_parser = parse_size, value_name = "SIZE", conflicts_with = "in_memory")]
    in_log_from: Option<u64>,
    /// Keeps all new values in the memory of each client that opens the map.
    #[arg(long)]
    in_memory: bool,
}

#[derive(Serialize)]
struct PrintedValues {
    in_log_from: Option<u64>,
    keys: u64,
    in_memory_bytes: u64,
    in_log: u64,
    in_log_bytes: u64,
    /// Lowest position of a value in the log.
    lowest: Option<u64>,
}

impl PrintedValues {
    fn of(state: &MapState) -> Self {
        let mut shown = Self {
            in_log_from: state.in_log_from(),
            keys: state.len() as u64,
            in_memory_bytes: 0,
            in_log: 0,
            in_log_bytes: 0,
            lowest: state.refers_to().map(|lowest| lowest.0),
        };
        for (_, value) in state.values() {
            match value {
                MapValue::Here(value) => shown.in_memory_bytes += value.len() as u64,
                MapValue::InLog(stored) => {
                    shown.in_log += 1;
                    shown.in_log_bytes += u64::from(stored.bytes);
                }
            }
        }
        shown
    }

    fn text(&self) -> String {
        let rule = match self.in_log_from {
            Some(from) => format!("values of {} and more stay in the log", BinaryBytes(from)),
            None => "all values are in memory".to_owned(),
        };
        format!(
            "{rule}\n{}: {} of values in memory, {} of {} in the log",
            counted(self.keys, "key"),
            BinaryBytes(self.in_memory_bytes),
            counted(self.in_log, "value"),
            BinaryBytes(self.in_log_bytes)
        )
    }
}

impl ValueStorage {
    pub(super) async fn run(
        self,
        context: &CommandContext,
        objects: &Objects,
        name: &str,
    ) -> Outcome {
        let map = if self.in_log_from.is_some() || self.in_memory {
            let map: Map = open_user_object(objects, name).await?;
            map.keep_in_log(self.in_log_from).await?;
            map
        } else {
            find_map(objects, name).await?
        };
        let shown = map.read(PrintedValues::of).await?;
        context.output.one(&shown, || shown.text())
    }
}
