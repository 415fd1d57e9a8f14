//! Reads of a map: one key, many keys, and changes.

use std::io::IsTerminal;

use bytes::Bytes;
use milonga_client::Position;
use milonga_objects::map::{KeyChange, Keys, MapState, Page, StoredEntry, VersionedValue, Watch};
use milonga_objects::{Map, PlayError};

use super::failures::missing_key;
use super::pair::KeyValue;
use crate::cli::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{counted, notice, raw, stdout_closed};

const PAGE_KEYS: usize = 1_000;
/// Bytes of values fetched from the log at a time.
const FETCHED_BYTES: u64 = 8 << 20;

/// The version of the map to read.
#[derive(Debug, clap::Args)]
pub(super) struct ReadOptions {
    /// Reads the map as it was after this position.
    #[arg(long, value_name = "P")]
    at: Option<u64>,
    /// Reads only as far as the log has no writes in progress, so the newest writes may be missing.
    #[arg(long, conflicts_with = "at")]
    stale: bool,
}

impl ReadOptions {
    /// The state to read; `None` for the current one.
    async fn state(&self, map: &Map) -> Outcome<Option<MapState>> {
        let position = if self.stale {
            let log = map.log();
            let watermark = log.watermark().await?.min(log.end().await?.counter);
            watermark.0.checked_sub(1).map(Position)
        } else {
            self.at.map(Position)
        };
        Ok(match position {
            Some(position) => Some(map.at(position).await?),
            None => None,
        })
    }
}

pub(super) async fn get(
    context: &CommandContext,
    map: &Map,
    key: &str,
    when: &ReadOptions,
    is_raw: bool,
) -> Outcome {
    let no_such_key = || missing_key(key);
    let look = |state: &MapState| state.lease_of(key.as_bytes());
    let (found, lease) = if let Some(state) = when.state(map).await? {
        let found = state.get(key.as_bytes()).ok_or_else(no_such_key)?;
        let page = Page {
            entries: vec![(key.to_owned().into(), found)],
            more: false,
        };
        let found = map.fetch(page).await?.entries.pop();
        (found.map(|(_, found)| found), look(&state))
    } else {
        let found = map.get(key.as_bytes()).await?;
        (found, map.read_stale(look))
    };

    let found = found.ok_or_else(no_such_key)?;
    if is_raw {
        return raw(&found.value);
    }
    if !context.output.is_json() && !std::io::stdout().is_terminal() {
        return raw(&[&found.value[..], b"\n"].concat());
    }
    let pair = KeyValue::of(key.as_bytes(), &found).bound_to(lease);
    context
        .output
        .one(&pair, || String::from_utf8_lossy(&found.value).into_owned())
}

pub(super) async fn for_each_pair(
    map: &Map,
    mut keys: Keys,
    limit: usize,
    when: &ReadOptions,
    print: impl Fn(&KeyValue) -> Outcome,
) -> Outcome {
    let state = when.state(map).await?;
    // The copy stays as it is until the next sync, so all pages are of one state.
    if state.is_none() {
        map.sync().await?;
    }

    let mut left = limit;
    let mut retried = None;
    let mut missing = vec![];
    while left > 0 {
        let look = |state: &MapState| {
            let mut page = state.scan(&keys, left.min(PAGE_KEYS));
            limit_page(&mut page);
            let leases: Vec<_> = page
                .entries
                .iter()
                .map(|(key, _)| state.lease_of(key))
                .collect();
            (page, leases)
        };
        let (page, leases) = match &state {
            Some(state) => look(state),
            None => map.read_local(look)?,
        };

        let last = page.entries.last().map(|(key, _)| key.clone());
        let more = page.more;
        let entries = match map.fetch(page.clone()).await {
            Ok(page) => page.entries.into_iter().map(as_found).collect(),
            // The value was copied to a newer position in the meantime.
            Err(PlayError::ValueTrimmed(position))
                if state.is_none() && retried != Some(position) =>
            {
                if retried.replace(position).is_none() && left < limit {
                    notice(
                        "the log was trimmed meanwhile; the remaining keys are of a later state",
                    );
                }
                map.sync().await?;
                continue;
            }
            Err(PlayError::ValueTrimmed(_)) => fetch_one_by_one(map, page).await?,
            Err(error) => return Err(error.into()),
        };

        left -= entries.len();
        for ((key, found), lease) in entries.into_iter().zip(leases) {
            match found {
                Some(found) => print(&KeyValue::of(&key, &found).bound_to(lease))?,
                None => missing.push(key.escape_ascii().to_string()),
            }
        }
        match last {
            Some(last) if more => keys = keys.after(last),
            Some(_) | None => break,
        }
    }

    match missing.first() {
        None => Ok(()),
        Some(first) => Err(Failure::failed(format!(
            "values were trimmed by force for {}, the first `{first}`; all others were printed; put them again, or delete them",
            counted(missing.len(), "key")
        ))),
    }
}

fn as_found((key, found): (Bytes, VersionedValue)) -> (Bytes, Option<VersionedValue>) {
    (key, Some(found))
}

/// Fetches the values of a page one by one, since some are trimmed.
async fn fetch_one_by_one(
    map: &Map,
    page: Page<StoredEntry>,
) -> Outcome<Vec<(Bytes, Option<VersionedValue>)>> {
    let mut all = vec![];
    for (key, stored) in page.entries {
        let one = Page {
            entries: vec![(key.clone(), stored)],
            more: false,
        };
        match map.fetch(one).await {
            Ok(one) => all.extend(one.entries.into_iter().map(as_found)),
            Err(PlayError::ValueTrimmed(_)) => all.push((key, None)),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(all)
}

/// Shortens a page whose values are too large to fetch at once.
fn limit_page(page: &mut Page<StoredEntry>) {
    let mut bytes = 0;
    let fits = page
        .entries
        .iter()
        .take_while(|(_, stored)| {
            let is_first = bytes == 0;
            bytes += stored.value.stored().map_or(0, |it| u64::from(it.bytes));
            is_first || bytes <= FETCHED_BYTES
        })
        .count();
    page.more |= fits < page.entries.len();
    page.entries.truncate(fits);
}

pub(super) async fn watch(
    context: &CommandContext,
    map: &Map,
    keys: Keys,
    from: Position,
) -> Outcome {
    let mut watch = map.watch(keys, from);
    let mut closed = Box::pin(stdout_closed());
    let mut removed = Box::pin(map.removed());
    loop {
        let KeyChange {
            position,
            key,
            value,
        } = match tokio::select! {
            biased;
            next = watch.next() => next,
            () = &mut closed => return Ok(()),
            () = &mut removed => return Err(Failure::not_found(
                "the map was removed; a new watch follows the next map of this name",
            )),
        } {
            Ok(change) => change,
            Err(error) => return Err(watch_failure(&watch, error).await),
        };

        let mut pair = KeyValue::new(&key, value.as_deref());
        pair.position = Some(position.0);
        context
            .output
            .one(&pair, || format!("{position}  {}", pair.text()))?;
    }
}

/// The failure of an ended watch, with the position to continue from.
async fn watch_failure(watch: &Watch, error: PlayError) -> Failure {
    if matches!(error, PlayError::Trimmed(_)) {
        let text = match watch.earliest().await {
            Ok(Some(earliest)) => format!(
                "changes before position {earliest} are trimmed; continue with `--from {earliest}`"
            ),
            Ok(None) | Err(_) => {
                "these changes are trimmed; without `--from`, new ones are printed".to_owned()
            }
        };
        return Failure::failed(text);
    }
    let failure = Failure::from(error);
    let text = format!("{failure}; continue with `--from {}`", watch.position());
    Failure::new(failure.code, text)
}
