//! Checks the results of clients of replicated maps against all changes in the log.
//!
//! Versions are positions of the log, so every result says which changes it has seen. No order has
//! to be searched for, and the time of a check is linear in the length of the history.
//!
//! - I4: a write that was called after another had returned has a higher position.
//! - O2: a map as of a position has exactly the changes up to there ([`contents`]).
//! - O3: a watch reports each change once and in order, without gaps ([`watch`]).
//! - O4: a read returns one state (X1). It has everything acknowledged before the call, and nothing
//!   that was called for after the return.
//! - O6: a conditional write takes effect if, and only if, its condition holds at its position.
//! - O8: a transaction takes effect at one position, in whole or not at all. A refused one has no
//!   effect, and there are no changes without an operation.
//! - O9: writes with one idempotency key take effect once, and all return the same position.
//! - X3: the reads of a serializable transaction hold at its position; other isolations keep their
//!   own promises. An abort has a conflict as its cause.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::Position;

use crate::object_history::{
    Change, Completion, Contents, Found, Invocation, Key, Mode, Operation, Reads, Value,
    WatchReport,
};

/// Changes at one position.
type Changes = BTreeMap<Key, Value>;

/// All changes in the log.
#[derive(Clone, Debug, Default)]
pub struct Truth {
    keys: BTreeMap<Key, BTreeMap<Position, Value>>,
    positions: BTreeMap<Position, Changes>,
    values: BTreeMap<u64, BTreeSet<Position>>,
}

impl Truth {
    /// Indexes the changes found by a replay from the start.
    pub fn new(changes: impl IntoIterator<Item = Change>) -> Self {
        let mut truth = Self::default();
        for Change {
            position,
            key,
            value,
        } in changes
        {
            truth.keys.entry(key).or_default().insert(position, value);
            let here = truth.positions.entry(position).or_default();
            here.insert(key, value);
            if let Some(value) = value {
                truth.values.entry(value).or_default().insert(position);
            }
        }
        truth
    }

    /// The contents of a key after all changes below `end`.
    fn below(&self, key: Key, end: Position) -> Found {
        let (position, value) = self.keys.get(&key)?.range(..end).next_back()?;
        value.map(|value| (value, *position))
    }

    /// The contents of a map after all changes below `end`.
    pub fn map_below(&self, map: u64, end: Position) -> Contents {
        let keys = self.keys.range((map, 0)..(map + 1, 0));
        keys.filter_map(|(key, _)| Some((key.1, self.below(*key, end)?)))
            .collect()
    }

    fn hold(&self, reads: &Reads, end: Position) -> bool {
        reads
            .iter()
            .all(|(key, found)| self.below(*key, end) == *found)
    }

    /// True if all reads hold at one position from `start` to `limit`.
    fn held(&self, reads: &Reads, start: Position, limit: Position) -> bool {
        let mut start = start;
        let mut limit = limit;
        // A value holds from its own position to the next change of its key.
        for (key, version) in reads
            .iter()
            .filter_map(|read| Some((read.0, version(read)?)))
        {
            start = start.max(version.next());
            let changes = self.keys.get(&key);
            let next = changes.and_then(|changes| changes.range(version.next()..).next());
            limit = next.map_or(limit, |(next, _)| limit.min(*next));
        }
        if start > limit {
            return false;
        }
        let changes = reads
            .iter()
            .filter_map(|(key, _)| self.keys.get(key))
            .flat_map(|changes| changes.range(start..limit));
        let places = changes.map(|(at, _)| at.next());
        let mut places = std::iter::once(start).chain(places);
        places.any(|place| self.hold(reads, place))
    }

    /// Describes the first read that differs from the state below `end`.
    fn other(&self, reads: &Reads, end: Position) -> String {
        let mut others = reads.iter().map(|(key, _)| (key, self.below(*key, end)));
        let other = others.find(|read| !reads.contains(&(*read.0, read.1)));
        other.map_or_else(String::new, |(key, found)| {
            format!("; below {end} lay {found:?} at {key:?}")
        })
    }

    /// The contents of `key` before its change at `position`; `None` if there is no such change or
    /// the key was absent.
    pub fn earlier(&self, key: Key, position: Position) -> Found {
        let changes = self.keys.get(&key)?;
        changes.get(&position)?;
        self.below(key, position)
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.positions.values().map(Changes::len).sum()
    }

    /// True if there are no changes.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }

    /// The changes that these writes make at `position`. Removing an absent key changes nothing.
    fn made_of(&self, writes: &[(Key, Value)], position: Position) -> Changes {
        let changes = writes
            .iter()
            .filter(|(key, value)| value.is_some() || self.below(*key, position).is_some());
        changes.copied().collect()
    }

    fn at(&self, position: Position) -> Changes {
        self.positions.get(&position).cloned().unwrap_or_default()
    }

    /// Positions of the values of these writes.
    fn places(&self, writes: &[(Key, Value)]) -> BTreeSet<Position> {
        let values = writes.iter().filter_map(|(_, value)| *value);
        let found = values.filter_map(|value| self.values.get(&value));
        found.flatten().copied().collect()
    }

    /// True if `operation` may have made the changes at `position`.
    fn may_be_of(&self, operation: &Operation, position: Position) -> bool {
        let Invocation::Write { writes, .. } = &operation.what else {
            return false;
        };
        let may = match &operation.told {
            Some((_, Completion::Done(at, _) | Completion::Undecided(at))) => *at == position,
            Some((_, Completion::Open)) | None => true,
            Some(_) => false,
        };
        may && self.made_of(writes, position) == self.at(position)
    }
}

/// Checks all invariants.
pub fn check(truth: &Truth, operations: &[Operation], watches: &[WatchReport]) -> Vec<String> {
    let bounds = Bounds::new(truth, operations, watches);
    let mut violations = vec![];
    for operation in operations {
        let floor = bounds.before(operation.asked);
        let found = match &operation.what {
            Invocation::Write { writes, mode, .. } => {
                write(truth, operation, writes, *mode, floor, &bounds)
            }
            Invocation::Read | Invocation::ReadStale | Invocation::At { .. } => {
                read(truth, operation, floor, &bounds)
            }
        };
        violations.extend(found.map(|what| format!("{what}; {operation:?}, floor {floor}")));
    }
    violations.extend(once(truth, operations));
    violations.extend(origins(truth, operations));
    let floor = |asked| bounds.before(asked);
    violations.extend(watches.iter().filter_map(|one| watch(truth, one, floor)));
    violations
}

const END: Position = Position(u64::MAX);

/// Limits that real time sets to positions.
struct Bounds {
    /// By time: the position below which some client knew all changes.
    known: Vec<(u64, Position)>,
    /// By time: the position at or above which all later calls write.
    later: Vec<(u64, Position)>,
}

impl Bounds {
    fn new(truth: &Truth, operations: &[Operation], watches: &[WatchReport]) -> Self {
        let mut known = vec![];
        let mut later = vec![];
        for Operation {
            asked, what, told, ..
        } in operations
        {
            let own = match told {
                Some((
                    _,
                    Completion::Done(position, _)
                    | Completion::Undecided(position)
                    | Completion::Refused(Some((position, _))),
                )) => Some(*position),
                _ => None,
            };
            if let Invocation::Write { writes, .. } = what {
                let own = own.or_else(|| truth.places(writes).first().copied());
                later.extend(own.map(|position| (*asked, position)));
            }
            let seen = match told {
                Some((_, Completion::Found(reads))) => reads.iter().filter_map(version).max(),
                Some((_, Completion::Repeated(first))) => Some(*first),
                _ => own,
            };
            let told = told.iter().map(|(told, _)| *told);
            known.extend(told.zip(seen).map(|(told, seen)| (told, seen.next())));
        }
        let changes = watches.iter().flat_map(|watch| &watch.changes);
        known.extend(changes.map(|(at, change)| (*at, change.position.next())));
        known.sort_unstable();
        let mut highest = Position::FIRST;
        for (_, position) in &mut known {
            highest = highest.max(*position);
            *position = highest;
        }
        later.sort_unstable();
        let mut lowest = END;
        for (_, position) in later.iter_mut().rev() {
            lowest = lowest.min(*position);
            *position = lowest;
        }
        Self { known, later }
    }

    /// An operation called at this time sees everything below the result.
    fn before(&self, asked: u64) -> Position {
        let count = self.known.partition_point(|(told, _)| *told < asked);
        let last = count.checked_sub(1);
        last.map_or(Position::FIRST, |last| self.known[last].1)
    }

    /// An operation that returned at this time has seen nothing from the result on.
    fn after(&self, told: u64) -> Position {
        let next = self.later.partition_point(|(asked, _)| *asked < told);
        self.later.get(next).map_or(END, |(_, position)| *position)
    }
}

fn version((_, found): &(Key, Found)) -> Option<Position> {
    found.map(|(_, version)| version)
}

fn read(truth: &Truth, operation: &Operation, floor: Position, bounds: &Bounds) -> Option<String> {
    let (at, told) = operation.told.as_ref()?;
    let limit = bounds.after(*at);
    match (&operation.what, told) {
        (Invocation::Read, Completion::Found(reads)) => {
            (!truth.held(reads, floor, limit)).then(|| {
                let other = truth.other(reads, floor);
                format!("O4: no state with everything acknowledged before has these reads{other}")
            })
        }
        (Invocation::ReadStale, Completion::Found(reads)) => {
            (!truth.held(reads, Position::FIRST, limit))
                .then(|| "O2: no position has this state".to_owned())
        }
        (Invocation::At { map, position }, Completion::Contents(found)) => {
            contents(truth, *map, position.next(), found)
        }
        _ => None,
    }
}

/// O2: compares a map with all changes below `end`.
pub fn contents(truth: &Truth, map: u64, end: Position, found: &Contents) -> Option<String> {
    let expected = truth.map_below(map, end);
    (*found != expected)
        .then(|| format!("O2: map {map} below {end} is {found:?}; its changes make {expected:?}"))
}

fn write(
    truth: &Truth,
    operation: &Operation,
    writes: &[(Key, Value)],
    mode: Mode,
    floor: Position,
    bounds: &Bounds,
) -> Option<String> {
    let places = truth.places(writes);
    let told = operation.told.as_ref();
    let (position, is_wrong) = match told {
        Some((_, Completion::Done(at, _))) => {
            let is_whole = truth.at(*at) == truth.made_of(writes, *at);
            let elsewhere = places.iter().any(|place| place != at);
            (Some(*at), !is_whole || elsewhere)
        }
        Some((_, Completion::Undecided(at))) => (Some(*at), places.iter().any(|place| place != at)),
        Some((_, Completion::Refused(decided))) => {
            let at = decided.as_ref().map(|(at, _)| *at);
            (at, !places.is_empty())
        }
        Some((_, Completion::Repeated(_) | Completion::Aborted(_))) => (None, !places.is_empty()),
        Some((_, Completion::Open | Completion::Found(_) | Completion::Contents(_))) | None => {
            (places.first().copied(), places.len() > 1)
        }
    };
    if is_wrong {
        let found: BTreeMap<&Position, Changes> = places
            .iter()
            .chain(&position)
            .map(|at| (at, truth.at(*at)))
            .collect();
        return Some(format!("O8: the effects are {found:?}"));
    }
    if position.is_some_and(|position| position < floor) {
        return Some("I4: its position is below one that was known before the call".to_owned());
    }
    match told {
        Some((_, Completion::Done(at, reads))) => {
            (!isolated(truth, writes, mode, *at, reads, floor)).then(|| {
                let other = truth.other(reads, *at);
                format!("X3: its reads do not hold at {at}{other}")
            })
        }
        Some((_, Completion::Refused(Some((at, reads))))) => (!truth.hold(reads, *at))
            .then(|| "O6: the reported contents differ from those at its position".to_owned()),
        Some((told, Completion::Aborted(reads))) => {
            let span = start(mode, floor)..bounds.after(*told);
            let kept = kept(mode, reads, writes);
            let mut changes = kept.iter().filter_map(|key| truth.keys.get(key));
            let is_idle = changes.all(|changes| changes.range(span.clone()).next().is_none());
            is_idle.then(|| "X3: aborted without a conflict".to_owned())
        }
        _ => None,
    }
}

/// The lowest position at which a transaction may read.
fn start(mode: Mode, floor: Position) -> Position {
    match mode {
        Mode::Serializable | Mode::Snapshot => floor,
        Mode::WriteWrite => Position::FIRST,
    }
}

/// Keys that no other transaction may change between the reads and the position of a transaction.
fn kept(mode: Mode, reads: &Reads, writes: &[(Key, Value)]) -> BTreeSet<Key> {
    let read: BTreeSet<Key> = reads.iter().map(|(key, _)| *key).collect();
    let written: BTreeSet<Key> = writes.iter().map(|(key, _)| *key).collect();
    match mode {
        Mode::Serializable => read,
        Mode::Snapshot => written,
        Mode::WriteWrite => &read & &written,
    }
}

/// True if a transaction at `position` read one permitted state, and its protected keys have not
/// changed since.
fn isolated(
    truth: &Truth,
    writes: &[(Key, Value)],
    mode: Mode,
    position: Position,
    reads: &Reads,
    floor: Position,
) -> bool {
    let kept = kept(mode, reads, writes);
    let kept = kept.iter().map(|key| (*key, truth.below(*key, position)));
    let state: Reads = reads.iter().copied().chain(kept).collect();
    truth.held(&state, start(mode, floor), position)
}

/// O9: checks the users of each idempotency key.
fn once(truth: &Truth, operations: &[Operation]) -> Vec<String> {
    let mut users: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        if let Invocation::Write {
            once: Some(once), ..
        } = &operation.what
        {
            users.entry(*once).or_default().push(operation);
        }
    }
    let mut violations = vec![];
    for (once, users) in users {
        let mut all = BTreeSet::new();
        for operation in &users {
            if let Invocation::Write { writes, .. } = &operation.what {
                all.extend(truth.places(writes));
            }
            match &operation.told {
                Some((_, Completion::Done(position, _))) => drop(all.insert(*position)),
                Some((_, Completion::Repeated(first))) => {
                    all.insert(*first);
                    if !users.iter().any(|other| truth.may_be_of(other, *first)) {
                        let text = format!("O9: no write with key {once} took effect at {first}");
                        violations.push(text);
                    }
                }
                _ => {}
            }
        }
        if all.len() > 1 {
            violations.push(format!("O9: writes with key {once} took effect at {all:?}"));
        }
    }
    violations
}

/// Operations that may have made a change.
#[derive(Default)]
struct Origins<'a> {
    /// With a known position.
    told: BTreeMap<Position, Vec<&'a Operation>>,
    /// Without a known result, by the values that they write.
    open: BTreeMap<u64, Vec<&'a Operation>>,
    /// Without a known result, if they only remove keys.
    removals: Vec<&'a Operation>,
}

impl<'a> Origins<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let mut origins = Self::default();
        for operation in operations {
            let Invocation::Write { writes, .. } = &operation.what else {
                continue;
            };
            match &operation.told {
                Some((_, Completion::Done(at, _) | Completion::Undecided(at))) => {
                    origins.told.entry(*at).or_default().push(operation);
                }
                Some((_, Completion::Open)) | None => {
                    let mut values = writes.iter().filter_map(|(_, value)| *value).peekable();
                    if values.peek().is_none() {
                        origins.removals.push(operation);
                    }
                    values.for_each(|value| origins.open.entry(value).or_default().push(operation));
                }
                Some(_) => {}
            }
        }
        origins
    }

    /// All operations that may have made `changes` at `position`.
    fn of(&self, position: Position, changes: &Changes) -> impl Iterator<Item = &'a Operation> {
        let told = self.told.get(&position).into_iter().flatten();
        let is_removal = changes.values().all(Option::is_none);
        let open = changes
            .values()
            .filter_map(|value| self.open.get(&(*value)?));
        let removals: &[_] = if is_removal { &self.removals } else { &[] };
        told.chain(open.flatten()).chain(removals).copied()
    }
}

/// O8: finds changes without an operation that could have made all of them.
fn origins(truth: &Truth, operations: &[Operation]) -> Vec<String> {
    let all = Origins::new(operations);
    let orphans = truth.positions.iter().filter(|(position, changes)| {
        let mut all = all.of(**position, changes);
        !all.any(|operation| truth.may_be_of(operation, **position))
    });
    orphans
        .map(|(position, changes)| format!("O8: no operation made {changes:?} at {position}"))
        .collect()
}

/// O3: checks that a watch reported every change from its start in order, and all changes below
/// `floor` whenever it had caught up.
pub fn watch(
    truth: &Truth,
    watched: &WatchReport,
    floor: impl Fn(u64) -> Position,
) -> Option<String> {
    let WatchReport { map, from, .. } = watched;
    let wrong = |what: String| Some(format!("O3: a watch of map {map} from {from} {what}"));
    let all = truth
        .positions
        .range(from..)
        .map(|(position, changes)| {
            let own = changes.iter().filter(|(key, _)| key.0 == *map);
            (*position, own.map(|(key, value)| (*key, *value)).collect())
        })
        .filter(|(_, changes): &(Position, Changes)| !changes.is_empty());
    let mut told: Vec<(Position, Changes)> = vec![];
    for (_, change) in &watched.changes {
        if told.last().is_none_or(|(at, _)| *at != change.position) {
            told.push((change.position, Changes::new()));
        }
        let again = told
            .last_mut()
            .and_then(|(_, last)| last.insert(change.key, change.value));
        if again.is_some() {
            return wrong(format!("reported {change:?} twice"));
        }
    }
    // One more than reported, to detect a missing change.
    let expected: Vec<(Position, Changes)> = all.take(told.len() + 1).collect();
    for (number, (at, changes)) in told.iter().enumerate() {
        let is_right = expected.get(number).is_some_and(|(place, all)| {
            // The last position may be incomplete.
            let is_last = number + 1 == told.len() && all.len() > changes.len();
            let is_part = changes.iter().all(|(key, to)| all.get(key) == Some(to));
            place == at && (changes == all || is_last && is_part)
        });
        if !is_right {
            let there = expected.get(number);
            return wrong(format!("reported {changes:?} at {at} instead of {there:?}"));
        }
    }
    let positions: Vec<Position> = expected
        .iter()
        .flat_map(|(at, changes)| changes.iter().map(|_| *at))
        .collect();
    watched.caught_up.iter().find_map(|(asked, told)| {
        let missing = positions.get(*told).filter(|at| **at < floor(*asked))?;
        wrong(format!("had caught up without the change at {missing}"))
    })
}

#[cfg(test)]
#[path = "objects_tests.rs"]
mod tests;
