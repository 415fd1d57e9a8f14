//! The order in which the caretakers of machines act (6.9). Pure.
//!
//! Safety needs no order. But caretakers that act at once race for each rewind, and outbid each
//! other. So one begins, and each further one steps in if no term has come after a while. The order
//! follows from the layout, so it costs no message, and nothing has to be given back.

use std::time::Duration;

use milonga_wire::{Layout, ServerName};

/// Time that a caretaker has before the next one steps in.
const TURN: Duration = Duration::from_secs(2);

/// The time for which `caller` leaves a change of `layout` to the caretakers before it. Zero unless
/// it is a machine with a layout server. Machines that are `away` have no turn, and those with
/// removed units are last: they have just had a fault.
pub(crate) fn time_until_turn(
    layout: &Layout,
    caller: &ServerName,
    is_away: impl Fn(&ServerName) -> bool,
) -> Duration {
    let voters = layout.layout_servers.iter();
    let machines = voters.filter_map(|voter| layout.machines.host_of(voter));
    let mut caretakers: Vec<&ServerName> = machines.map(|machine| &machine.name).collect();
    caretakers.retain(|machine| *machine == caller || !is_away(machine));
    caretakers.sort_by_key(|machine| layout.removed.iter().any(|unit| unit.name.is_on(machine)));

    let earlier = caretakers.iter().position(|machine| *machine == caller);
    TURN * earlier.unwrap_or(0) as u32
}
