//! Planted errors: one result of a valid history is changed into an invalid one, which the checker
//! must detect.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use milonga_host::Random;
use milonga_wire::Position;

use crate::file::Recording;
use ::tests::invariants::objects::Truth;
use ::tests::object_history::{Completion, Invocation, Key, Mode, Operation, Reads};

/// The planted error.
#[derive(Copy, Clone, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Plant {
    /// A linearizable read returns a value that an acknowledged write had replaced before.
    StaleRead,
    /// A write depends on a value that had been replaced before.
    LostUpdate,
    /// A watch reports two changes in the wrong order.
    ReorderedWatch,
}

/// Changes one random result. Returns a description.
///
/// # Errors
/// If the history has no result that can be changed so.
pub fn plant(
    what: Plant,
    recording: &mut Recording,
    truth: &Truth,
    random: &Random,
) -> Result<String> {
    match what {
        Plant::StaleRead => stale_read(recording, truth, random),
        Plant::LostUpdate => lost_update(recording, truth, random),
        Plant::ReorderedWatch => reordered_watch(recording, random),
    }
}

fn draw<T: Copy>(candidates: &[T], random: &Random) -> Result<T> {
    let place = random.below(candidates.len() as u64) as usize;
    candidates
        .get(place)
        .copied()
        .context("this history has nothing that could be changed so; make it longer")
}

fn reads(operation: &Operation) -> Option<(u64, &Reads)> {
    match operation.told.as_ref()? {
        (told, Completion::Found(reads) | Completion::Done(_, reads)) => Some((*told, reads)),
        _ => None,
    }
}

/// Finds reads of this operation that `may` accepts and whose value replaced another one: their
/// indexes among all reads.
fn set_over(
    operation: &Operation,
    truth: &Truth,
    may: impl Fn(Key, Position) -> bool,
) -> Vec<usize> {
    let all = reads(operation).into_iter().flat_map(|(_, reads)| reads);
    let found = all.enumerate().filter(|(_, (key, found))| {
        found.is_some_and(|(_, at)| may(*key, at) && truth.earlier(*key, at).is_some())
    });
    found.map(|(place, _)| place).collect()
}

/// Replaces the value of one read by the one before it.
fn age(operation: &mut Operation, place: usize, truth: &Truth) -> String {
    let client = operation.client;
    let asked = operation.asked;
    let mut what = String::new();
    if let Some((_, Completion::Found(reads) | Completion::Done(_, reads))) = &mut operation.told {
        let (key, found) = &mut reads[place];
        let before = found.and_then(|(_, at)| truth.earlier(*key, at));
        what = format!("found {before:?} at {key:?} instead of {found:?}");
        *found = before;
    }
    format!("what client {client} asked at {asked} {what}")
}

fn stale_read(recording: &mut Recording, truth: &Truth, random: &Random) -> Result<String> {
    let mut acknowledged = BTreeMap::new();
    for operation in &recording.operations {
        if let Some((told, Completion::Done(at, _))) = operation.told {
            acknowledged.insert(at, told);
        }
    }
    let mut candidates = vec![];
    for (number, operation) in recording.operations.iter().enumerate() {
        if operation.what == Invocation::Read {
            let places = set_over(operation, truth, |_, at| {
                let told = acknowledged.get(&at);
                told.is_some_and(|told| *told < operation.asked)
            });
            candidates.extend(places.into_iter().map(|place| (number, place)));
        }
    }
    let (number, place) = draw(&candidates, random)?;
    Ok(age(&mut recording.operations[number], place, truth))
}

fn lost_update(recording: &mut Recording, truth: &Truth, random: &Random) -> Result<String> {
    let mut candidates = vec![];
    for (number, operation) in recording.operations.iter().enumerate() {
        if let (
            Invocation::Write {
                writes,
                mode: Mode::Serializable,
                ..
            },
            Some((_, Completion::Done(..))),
        ) = (&operation.what, &operation.told)
        {
            let is_written = |key| writes.iter().any(|(written, _)| *written == key);
            let places = set_over(operation, truth, |key, _| is_written(key));
            candidates.extend(places.into_iter().map(|place| (number, place)));
        }
    }
    let (number, place) = draw(&candidates, random)?;
    Ok(age(&mut recording.operations[number], place, truth))
}

fn reordered_watch(recording: &mut Recording, random: &Random) -> Result<String> {
    let mut candidates = vec![];
    for (number, watch) in recording.watches.iter().enumerate() {
        let apart = watch
            .changes
            .windows(2)
            .enumerate()
            .filter(|(_, pair)| pair[0].1.position != pair[1].1.position);
        candidates.extend(apart.map(|(place, _)| (number, place)));
    }
    let (number, place) = draw(&candidates, random)?;
    let watch = &mut recording.watches[number];
    let first = watch.changes[place].1.clone();
    let second = watch.changes[place + 1].1.clone();
    watch.changes[place].1 = second.clone();
    watch.changes[place + 1].1 = first.clone();
    let map = watch.map;
    let from = watch.from;
    Ok(format!(
        "a watch of map {map} from {from} told {second:?} before {first:?}"
    ))
}
