//! The first layout of a cluster, for `init` and `restore`.

use milonga_client::control::Genesis;
use milonga_wire::{Address, Layout, Spread, WriteMode};

use super::context::CommandContext;
use super::printed_layout::printed_layout;
use crate::dev::write_mode::{DEFAULT_WRITES, write_mode};
use crate::failure::Outcome;
use crate::output::{counted, printed};

/// Positions per stripe: few enough that many writers keep all chains busy, enough for large
/// batches.
const STRIPE_WIDTH: u32 = 256;

/// The servers of a new cluster.
#[derive(Debug, clap::Args)]
pub(super) struct InitialServers {
    /// The layout servers: 1, 3 or 5.
    #[arg(long, value_delimiter = ',', required = true, value_name = "ADDRS")]
    layout: Vec<Address>,
    /// The sequencer.
    #[arg(long, value_name = "ADDR")]
    sequencer: Address,
    /// Standby sequencers.
    #[arg(long = "standby", value_delimiter = ',', value_name = "ADDR")]
    standbys: Vec<Address>,
    /// Log units of one chain, head first; may be repeated.
    #[arg(long = "chain", required = true, value_name = "ADDRS", value_parser = parse_chain)]
    chains: Vec<ChainUnits>,
    /// Spare log units.
    #[arg(long = "spare", value_delimiter = ',', value_name = "ADDR")]
    spares: Vec<Address>,
    /// Order in which clients write to the units of a chain. `milonga cluster set writes=MODE`
    /// changes it later.
    #[arg(long, value_name = "MODE", value_parser = write_mode(), default_value_t = DEFAULT_WRITES)]
    writes: WriteMode,
    /// Consecutive positions that go to one chain.
    #[arg(long, default_value_t = STRIPE_WIDTH, value_name = "N")]
    stripe_width: u32,
    /// Places that the units of each chain must cover: `region=3`, or `region=2,zone=2` for two
    /// zones in each of two regions. The names of servers end with their place, as in
    /// `unit-1@eu-west.a`.
    #[arg(long, value_name = "RULE", default_value_t)]
    spread: Spread,
}

impl From<InitialServers> for Genesis {
    fn from(servers: InitialServers) -> Self {
        Self {
            layout_servers: servers.layout,
            sequencer: servers.sequencer,
            standbys: servers.standbys,
            chains: servers.chains.into_iter().map(|units| units.0).collect(),
            spares: servers.spares,
            stripe_width: servers.stripe_width,
            writes: servers.writes,
            spread: servers.spread,
        }
    }
}

/// The units of one chain.
#[derive(Clone, Debug)]
struct ChainUnits(Vec<Address>);

fn parse_chain(text: &str) -> Result<ChainUnits, milonga_wire::InvalidName> {
    let units: Result<Vec<Address>, _> = text.split(',').map(str::parse).collect();
    units.map(ChainUnits)
}

pub(super) fn print_layout(context: &CommandContext, layout: &Layout, what: &str) -> Outcome {
    let term = layout.term;
    let printed = printed! { term, layout: printed_layout(layout) };
    context.output.one(&printed, || {
        format!(
            "{what}: term {term}, {}, {} writes, {} issues positions from {}",
            counted(layout.open_segment().chains.len(), "chain"),
            layout.writes(),
            layout.sequencer.name,
            layout.open_segment().start
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[test]
    fn a_new_cluster_writes_in_parallel_unless_told_otherwise() {
        let writes = |flag: &str| {
            let line = format!("init --layout a:1 --sequencer a:2 --chain a:3 {flag}");
            let matches = InitialServers::augment_args(Command::new("init"))
                .try_get_matches_from(line.split_whitespace())
                .ok()?;
            Some(Genesis::from(InitialServers::from_arg_matches(&matches).unwrap()).writes)
        };
        assert_eq!(writes(""), Some(WriteMode::Parallel));
        assert_eq!(writes("--writes chain"), Some(WriteMode::Chain));
        assert_eq!(writes("--writes serial"), None);
    }
}
