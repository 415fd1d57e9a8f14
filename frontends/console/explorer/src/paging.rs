//! Limits of pages, and cursors. A cursor is no secret, and gives no right. Pure.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::error::{Answer, ExploreError};
use crate::api::page::Page;

const ITEMS_DEFAULT: usize = 50;
const ITEMS_MAX: usize = 500;
/// Items of a list within an item, such as the keys of a lease.
pub(crate) const NESTED_MAX: usize = 20;
/// Bytes that are shown of a value, and of a key.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 10;
pub(crate) const KEY_BYTES_MAX: usize = 2 << 10;
/// Bytes of records after which a query reads no more.
pub(crate) const SCAN_BYTES_MAX: usize = 16 << 20;

/// The number of items for a page.
pub(crate) fn limit_of(asked: Option<usize>) -> usize {
    asked.unwrap_or(ITEMS_DEFAULT).clamp(1, ITEMS_MAX)
}

/// The number of items and the bytes of each value, for a query that may ask for a whole one.
pub(crate) fn sizes_of(asked: Option<usize>, is_whole: bool) -> (usize, usize) {
    if is_whole {
        (1, usize::MAX)
    } else {
        (limit_of(asked), VALUE_BYTES_MAX)
    }
}

pub(crate) fn encode_cursor(place: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(postcard::to_vec(place).expect("it is plain data"))
}

pub(crate) fn decode_cursor<T: DeserializeOwned>(cursor: Option<&str>) -> Answer<Option<T>> {
    let decode = |text| postcard::from_bytes(&URL_SAFE_NO_PAD.decode(text).ok()?).ok();
    let invalid = || ExploreError::bad("the cursor is not from this query; start without one");
    cursor
        .map(|text| decode(text).ok_or_else(invalid))
        .transpose()
}

/// The first of the `visible` items. The cursor is the `place` of the next one.
pub(crate) fn take_page<T, P: Serialize>(
    mut visible: impl Iterator<Item = T>,
    limit: usize,
    place: impl Fn(T) -> P,
) -> Page<T> {
    Page {
        items: visible.by_ref().take(limit).collect(),
        next: visible.next().map(|it| encode_cursor(&place(it))),
    }
}

/// True if a name contains the filter, in any case.
pub(crate) fn matches_filter(name: &str, filter: Option<&str>) -> bool {
    filter.is_none_or(|it| name.to_lowercase().contains(&it.to_lowercase()))
}

impl<T> Page<T> {
    pub(crate) fn map<U>(self, convert: impl FnMut(T) -> U) -> Page<U> {
        Page {
            items: self.items.into_iter().map(convert).collect(),
            next: self.next,
        }
    }
}
