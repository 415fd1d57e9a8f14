//! Runs of the checker: complete explorations, and shortest runs without one rule.

use std::fmt::Debug;

use model::Explorable;
use model::guard::{Guard, Guards};
use model::witness::{Event, Witness};
use stateright::{Checker, HasDiscoveries, Model, Path};

/// Explores `scope` completely. Expects no failure, and all of `events`.
pub(crate) fn clean(guards: Guards, scope: impl Explorable, events: &[Event]) {
    explore(guards, scope, events, usize::MAX);
}

/// Explores `scope` until `steps` steps were taken, the shortest runs first. Expects no failure.
pub(crate) fn explore(guards: Guards, scope: impl Explorable, events: &[Event], steps: usize) {
    let witness = Witness::default();
    let checker = scope
        .model(guards, witness.clone())
        .checker()
        .threads(2)
        .target_state_count(steps)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();

    expect_no_failure(&checker);
    for &event in events {
        assert!(witness.count(event) > 0, "never met: {event:?}");
    }
    let is_complete = checker.state_count() < steps;
    println!(
        "{} states, at most {} deep{}",
        checker.unique_state_count(),
        checker.max_depth(),
        if is_complete { "" } else { ", not all" }
    );
}

pub(crate) fn expect_no_failure<M>(checker: &impl Checker<M>)
where
    M: Model<State: Clone + PartialEq, Action: Clone + Debug + PartialEq>,
{
    let broken = checker.discoveries().into_iter().next();
    if let Some((property, path)) = broken {
        panic!("{property}: {:?}", path.into_actions());
    }
}

/// Expects that `property` fails without `guard`, and that the shortest run takes `steps`.
pub(crate) fn caught(guard: Guard, scope: &impl Explorable, property: &'static str, steps: usize) {
    fails(Guards::without(guard), scope, property, steps);
}

/// Expects that `property` fails with `guards`, and that the shortest run takes `steps`.
pub(crate) fn fails(guards: Guards, scope: &impl Explorable, property: &'static str, steps: usize) {
    let mut run = broken(guards, scope, property, None);
    while let Some(shorter) = broken(guards, scope, property, run.as_ref().map(Vec::len)) {
        run = Some(shorter);
    }
    let Some(run) = run else {
        panic!("with {guards:?} nothing breaks {property}");
    };
    println!("with {guards:?}, {property}: {} steps", run.len());
    for action in &run {
        println!("  {action:?}");
    }
    assert_eq!(run.len(), steps, "{run:?}");
}

/// Finds a run of fewer than `below` steps in which `property` fails with `guards`.
fn broken<S: Explorable>(
    guards: Guards,
    scope: &S,
    property: &'static str,
    below: Option<usize>,
) -> Option<Vec<<S::Model as Model>::Action>> {
    let checker = scope
        .clone()
        .model(guards, Witness::default())
        .checker()
        .finish_when(HasDiscoveries::AnyOf([property].into()));
    // The checker counts states instead of steps, and excludes the given depth.
    let checker = match below {
        Some(steps) => checker.target_max_depth(steps + 1),
        None => checker,
    };
    let found = checker.spawn_bfs().join();
    found.discovery(property).map(Path::into_actions)
}
