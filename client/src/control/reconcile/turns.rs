//! The order in which the caretakers of machines act (6.9). Pure.
//!
//! Safety needs no order. But caretakers that act at once race for each rewind, and outbid each
//! other. So one begins, and each further one steps in if no term has come after a while. The order
//! follows from the layout, so it costs no message, and nothing has to be given back.

use milonga_wire::{Layout, ServerName};

/// The machines with a caretaker that are not `away`, in the order of their turns. Those with
/// removed units, and ejected ones, are last: they have just had a fault.
pub(super) fn order_caretakers(
    layout: &Layout,
    is_away: impl Fn(&ServerName) -> bool,
) -> Vec<&ServerName> {
    let voters = layout.layout_servers.iter();
    let machines = voters.filter_map(|voter| layout.machines.host_of(voter));
    let mut caretakers: Vec<&ServerName> = machines.map(|machine| &machine.name).collect();
    caretakers.retain(|machine| !is_away(machine));
    caretakers.sort_by_key(|machine| {
        layout.ejection_of(machine).is_some()
            || layout.removed.iter().any(|unit| unit.name.is_on(machine))
    });
    caretakers
}

/// The number of turns before that of `caller`. Zero unless it is a machine with a layout server.
pub(crate) fn count_earlier_turns(
    layout: &Layout,
    caller: &ServerName,
    is_away: impl Fn(&ServerName) -> bool,
) -> u32 {
    let caretakers = order_caretakers(layout, |machine| machine != caller && is_away(machine));
    let earlier = caretakers.iter().position(|machine| *machine == caller);
    earlier.unwrap_or(0) as u32
}
