//! The promises of revisions. Pure.
//!
//! - ETCD-5 An acknowledged change is what happened at its revision. Of the others, only those
//!   whose outcome is unknown may happen, once.
//! - ETCD-6 An answer shows the keys as of its revision.
//! - ETCD-7 Revisions never fall from one answer to the next request, and a change gets a new one.
//! - ETCD-8 A lease lasts for its lifetime after a renewal was sent, and ends later.
//! - ETCD-9 A watcher gets every revision once and in order, from whichever front ends.

use std::collections::BTreeMap;

use milonga_host::Moment;

use super::{Answer, Change, Entry, History, LAST, LEASED, Operation, Request, TTL};

/// The first revision of a change.
const FIRST_CHANGE: i64 = 2;

/// Returns the violated promises.
pub fn check(history: &History) -> Vec<String> {
    let Some((truth, others)) = history.watched.split_first() else {
        return vec!["ETCD-9: there was no watcher".to_owned()];
    };
    let mut violations = vec![];
    for (revision, change) in (FIRST_CHANGE..).zip(truth) {
        if change.revision != revision {
            violations.push(format!("ETCD-9: not revision {revision}, but {change:?}"));
            // Everything else is found by its revision.
            return violations;
        }
    }
    for other in others {
        let mut pairs = truth.iter().zip(other);
        if let Some((one, other)) = pairs.find(|(one, other)| one != other) {
            violations.push(format!(
                "ETCD-9: one watcher got {one:?}, another {other:?}"
            ));
        } else if other.len() != truth.len() {
            violations.push("ETCD-9: watchers got different numbers of events".to_owned());
        }
    }
    let truth = Truth::new(truth);
    violations.extend(truth.foreign_changes(history));
    for operation in &history.operations {
        violations.extend(truth.contradiction(operation));
    }
    violations.extend(fallen_revisions(history));
    violations.extend(truth.wrong_leases(history));
    violations
}

struct Truth<'a> {
    changes: &'a [Change],
    /// Each key after each of its changes.
    entries: BTreeMap<&'a str, Vec<(i64, Option<Entry>)>>,
}

impl<'a> Truth<'a> {
    fn new(changes: &'a [Change]) -> Self {
        let mut entries: BTreeMap<&str, Vec<(i64, Option<Entry>)>> = BTreeMap::new();
        for change in changes {
            let all = entries.entry(&change.key).or_default();
            let before = all.last().and_then(|(_, entry)| entry.as_ref());
            let (created, version) = before.map_or((change.revision, 1), |before| {
                (before.created, before.version + 1)
            });
            let entry = change.value.clone().map(|value| Entry {
                value,
                created,
                modified: change.revision,
                version,
            });
            all.push((change.revision, entry));
        }
        Self { changes, entries }
    }

    fn change_at(&self, revision: i64) -> Option<&Change> {
        let index = usize::try_from(revision - FIRST_CHANGE).ok()?;
        self.changes.get(index)
    }

    fn entry_at(&self, key: &str, revision: i64) -> Option<&Entry> {
        let entries = self.entries.get(key)?;
        let later = entries.partition_point(|(changed, _)| *changed <= revision);
        entries[..later].last()?.1.as_ref()
    }

    /// ETCD-5: changes that no client asked for, or that happened twice.
    fn foreign_changes(&self, history: &History) -> Vec<String> {
        // Values that may appear once, and how many deletions of a key may.
        let mut values = BTreeMap::new();
        let mut deletions = BTreeMap::new();
        for operation in &history.operations {
            let key = operation.key.as_str();
            match (&operation.request, &operation.answer) {
                (_, Answer::Refused | Answer::Done(_, false, _)) | (Request::Get, _) => {}
                (Request::Put(value) | Request::PutIf(_, value), _) => {
                    values.insert(value.as_str(), key);
                }
                (Request::Delete, _) => *deletions.entry(key).or_insert(0) += 1,
            }
        }
        let foreign = self.changes.iter().filter(|change| {
            let key = change.key.as_str();
            !match &change.value {
                _ if key == LAST => true,
                Some(value) => values.remove(value.as_str()) == Some(key),
                None if key.starts_with(LEASED) => true,
                None => deletions.get_mut(key).is_some_and(|left| {
                    let is_wanted = *left > 0;
                    *left -= 1;
                    is_wanted
                }),
            }
        });
        foreign
            .map(|change| format!("ETCD-5: no client asked for {change:?}, or not for two"))
            .collect()
    }

    /// ETCD-5, ETCD-6: an answer that differs from what happened.
    fn contradiction(&self, operation: &Operation) -> Option<String> {
        let Answer::Done(revision, is_changed, found) = &operation.answer else {
            return None;
        };
        let key = &operation.key;
        if *is_changed {
            let value = match &operation.request {
                Request::Put(value) | Request::PutIf(_, value) => Some(value),
                Request::Get | Request::Delete => None,
            };
            let change = self.change_at(*revision);
            let is_it = |change: &Change| change.key == *key && change.value.as_ref() == value;
            if !change.is_some_and(is_it) {
                return Some(format!("ETCD-5: {operation:?}, but there was {change:?}"));
            }
        }
        let before = self.entry_at(key, revision - i64::from(*is_changed));
        let modified = before.map_or(0, |entry| entry.modified);
        let is_right = match &operation.request {
            Request::Get => found.as_ref() == before,
            Request::Put(_) => true,
            Request::PutIf(wanted, _) if *is_changed => modified == *wanted,
            Request::PutIf(wanted, _) => modified != *wanted && found.as_ref() == before,
            Request::Delete => before.is_some() == *is_changed,
        };
        (!is_right).then(|| format!("ETCD-6: {operation:?}, but the key had {before:?}"))
    }

    /// ETCD-8.
    fn wrong_leases(&self, history: &History) -> Vec<String> {
        // Revisions, and when it was known that they had come.
        let mut known: Vec<(i64, Moment)> = history
            .operations
            .iter()
            .filter_map(|operation| Some((revision_of(operation)?.0, operation.answered)))
            .collect();
        known.sort();
        for index in (1..known.len()).rev() {
            known[index - 1].1 = known[index - 1].1.min(known[index].1);
        }
        history
            .renewals
            .iter()
            .filter_map(|renewal| {
                let entries = self.entries.get(renewal.key.as_str())?;
                let Some((end, None)) = entries.last() else {
                    return Some(format!("ETCD-8: the lease did not end: {renewal:?}"));
                };
                let later = known.partition_point(|(revision, _)| revision < end);
                let lasted = known.get(later)?.1.since(renewal.sent);
                (lasted < TTL).then(|| format!("ETCD-8: ended {lasted:?} after {renewal:?}"))
            })
            .collect()
    }
}

/// ETCD-7.
fn fallen_revisions(history: &History) -> Vec<String> {
    let mut by_answer: Vec<_> = history.operations.iter().collect();
    by_answer.sort_by_key(|operation| operation.answered);
    let mut by_request = by_answer.clone();
    by_request.sort_by_key(|operation| operation.sent);
    let mut earlier = by_answer.into_iter().peekable();
    let mut highest = 0;
    let mut violations = vec![];
    for operation in by_request {
        while let Some(before) = earlier.next_if(|before| before.answered < operation.sent) {
            highest = highest.max(revision_of(before).map_or(0, |(revision, _)| revision));
        }
        let Some((revision, is_changed)) = revision_of(operation) else {
            continue;
        };
        if revision < highest + i64::from(is_changed) {
            let what = format!("ETCD-7: {operation:?} after revision {highest} was known");
            violations.push(what);
        }
    }
    violations
}

/// The revision of an answer, and whether it is that of a change.
fn revision_of(operation: &Operation) -> Option<(i64, bool)> {
    match operation.answer {
        Answer::Done(revision, is_changed, _) => Some((revision, is_changed)),
        Answer::Refused | Answer::Unknown => None,
    }
}
