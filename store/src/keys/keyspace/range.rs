//! Ranges of keys. Pure.

use std::ops::Bound;

use bytes::Bytes;

/// The keys that a request means.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyRange {
    start: Bytes,
    /// The first key behind the range; `None` if it has no end.
    end: Option<Bytes>,
}

impl KeyRange {
    /// All keys.
    pub(super) const ALL: Self = Self {
        start: Bytes::new(),
        end: None,
    };

    /// `end` as in etcd's API: empty for one key, a zero byte for all keys from `key` on.
    pub fn new(key: &Bytes, end: &Bytes) -> Self {
        let end = match &end[..] {
            [] => Some([key, &[0][..]].concat().into()),
            [0] => None,
            _ => Some(end.clone()),
        };
        let start = key.clone();
        Self { start, end }
    }

    /// The inclusive lower bound.
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// A prefix of all its keys: the whole of a single key, or of a prefix as clients send it.
    pub fn prefix(&self) -> Bytes {
        let end = self.end.as_deref().unwrap_or_default();
        let shared = shared_prefix_len(&self.start, end);
        match (&self.start[shared..], &end[shared..]) {
            ([first, ..], [last]) if first.checked_add(1) == Some(*last) => {
                self.start.slice(..=shared)
            }
            _ => self.start.slice(..shared),
        }
    }

    /// True if no key can lie in the range.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// True if `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= *key && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Removes the keys below `key`.
    pub(super) fn skip_to(&mut self, key: &Bytes) {
        self.start = key.clone();
    }

    /// The range with the same end that begins at `key`.
    pub(super) fn starting_at(&self, key: &Bytes) -> Self {
        let (start, end) = (key.clone(), self.end.clone());
        Self { start, end }
    }

    /// The range with the same start that ends below `key`.
    pub(super) fn ending_at(&self, key: &Bytes) -> Self {
        let (start, end) = (self.start.clone(), Some(key.clone()));
        Self { start, end }
    }

    /// The same range in memory of its own.
    pub(super) fn copied(&self) -> Self {
        Self {
            start: Bytes::copy_from_slice(&self.start),
            end: self.end.as_deref().map(Bytes::copy_from_slice),
        }
    }

    /// Its key, if it can have only one.
    pub(super) fn only_key(&self) -> Option<&Bytes> {
        let rest = self.end.as_ref()?.strip_prefix(&self.start[..]);
        (rest? == [0]).then_some(&self.start)
    }

    pub(super) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        // A map would not accept an end below the start.
        let end = self.end.as_ref().map(|end| &end.max(&self.start)[..]);
        (
            Bound::Included(&self.start),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        )
    }
}

/// The length of the longest common prefix.
pub fn shared_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A number of keys, as in answers.
pub(super) fn counted(keys: usize) -> i64 {
    i64::try_from(keys).unwrap_or(i64::MAX)
}
