//! Names of streams. Records hold only ids, which cannot be turned back into names.
//!
//! A name determines its id, so names cannot contradict each other: layout servers keep them
//! without a vote, and readers merge what several of them know.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use milonga_wire::limits::{STREAM_NAME_BYTES_MAX, STREAM_NAMES_MAX, STREAM_NAMES_PAGE_MAX};
use milonga_wire::{Caller, Refusal, Role, ServerName};
use serde::{Deserialize, Serialize};

/// New names of one user. Grants by prefix need names, so no user may take all.
const USER_NAMES_MAX: usize = 1_024;

/// The known names.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamNames(BTreeSet<String>);

impl StreamNames {
    /// Adds names; true if one is new.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`] if there are too many, or one is too long. None is added then.
    pub fn add(&mut self, names: Vec<String>) -> Result<bool, Refusal> {
        Refusal::check_count("names of streams", names.len(), 0..=STREAM_NAMES_PAGE_MAX)?;
        for name in &names {
            let what = "bytes in the name of a stream";
            Refusal::check_count(what, name.len(), 0..=STREAM_NAME_BYTES_MAX)?;
        }
        let before = self.0.len();
        for name in names {
            if self.0.len() < STREAM_NAMES_MAX {
                self.0.insert(name);
            }
        }
        Ok(self.0.len() > before)
    }

    /// All names, in order.
    pub fn all(&self) -> &BTreeSet<String> {
        &self.0
    }

    /// The next names after `after`, in order; none at the end.
    pub fn page(&self, after: &str) -> Vec<String> {
        let rest = (Bound::Excluded(after), Bound::Unbounded);
        let page = self.0.range::<str, _>(rest).take(STREAM_NAMES_PAGE_MAX);
        page.cloned().collect()
    }
}

/// The number of names that each user has added since the server's start.
#[derive(Default)]
pub(crate) struct NameQuotas(BTreeMap<ServerName, usize>);

impl NameQuotas {
    /// Counts those of `names` that are not `known`, or refuses them all.
    pub(crate) fn charge(
        &mut self,
        caller: &Caller,
        known: &StreamNames,
        names: &[String],
    ) -> Result<(), Refusal> {
        if caller.role == Role::User {
            let added = self.0.entry(caller.name.clone()).or_default();
            let total = *added + names.iter().filter(|name| !known.0.contains(*name)).count();
            Refusal::check_count("names of streams from one user", total, 0..=USER_NAMES_MAX)?;
            *added = total;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_the_names_of_all() {
        let mut quotas = NameQuotas::default();
        let mut charge = |user: &str, count| {
            let caller = Caller::new(
                milonga_wire::ClusterId([1; 16]),
                Role::User,
                user.parse().unwrap(),
            );
            quotas
                .charge(
                    &caller,
                    &StreamNames::default(),
                    &vec![String::new(); count],
                )
                .is_ok()
        };

        assert_eq!(
            [charge("a", USER_NAMES_MAX), charge("a", 1), charge("b", 1)],
            [true, false, true]
        );
    }

    #[test]
    fn names_are_read_in_pages_and_bounded() {
        let mut names = StreamNames::default();
        assert_eq!(names.add(vec!["orders".to_owned()]), Ok(true));
        assert_eq!(names.add(vec!["orders".to_owned()]), Ok(false));
        let long = "x".repeat(STREAM_NAME_BYTES_MAX + 1);
        assert!(names.add(vec![long]).is_err());
        assert!(
            names
                .add(vec![String::new(); STREAM_NAMES_PAGE_MAX + 1])
                .is_err()
        );
        for number in 0..=STREAM_NAMES_MAX {
            names.add(vec![format!("s{number:06}")]).unwrap();
        }

        let mut all = vec![];
        let mut page = names.page("");
        while let Some(last) = page.last() {
            let next = names.page(last);
            all.append(&mut page);
            page = next;
        }
        assert_eq!(all.len(), STREAM_NAMES_MAX);
        assert_eq!(all[..2], ["orders", "s000000"]);
    }
}
