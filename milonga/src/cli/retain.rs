//! `milonga retain`: writes due snapshots and trims the log by its retention.

use milonga_objects::retention::{MEMORY, RetentionTask};
use milonga_store::Store;
use milonga_wire::Position;

use super::context::CommandContext;
use super::log::{SNAPSHOTS_HINT, print_trim};
use crate::failure::Outcome;
use crate::output::{notice, printed};
use crate::serve::size::parse_size;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga retain --memory 4GiB    # for objects that are too large for the caretakers
  milonga retain --once")]
pub(super) struct RetainCommand {
    /// Skips objects with larger snapshots [default: 256MiB].
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    memory: Option<u64>,
    /// Runs one pass, then exits.
    #[arg(long)]
    once: bool,
}

impl RetainCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let store = Store::new(&context.cluster.connect()?);
        let mut task = RetentionTask::new(store.objects()).memory(self.memory.unwrap_or(MEMORY));
        if !self.once {
            notice("writing snapshots and trimming the log, until Ctrl-C");
            task.run().await;
            return Ok(());
        }

        task = task.grace(std::time::Duration::ZERO);
        let Some(result) = Box::pin(task.work()).await? else {
            let nothing = printed! { trimmed: None::<Position> };
            let text = || "done; the retention of the log releases nothing".to_owned();
            return context.output.one(&nothing, text);
        };
        print_trim(context, &result, SNAPSHOTS_HINT)
    }
}
