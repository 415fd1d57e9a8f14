//! The list of front ends, for `milonga cluster status` and the console: keys of a map that
//! expire with their front end.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use milonga_objects::{Keys, Map, Objects, OpenError};
use milonga_wire::{FeatureLevel, Listener};
use serde::{Deserialize, Serialize};

/// The name of the map that holds the list.
pub const LIST: &str = "milonga/front-ends";
/// Time after which a silent front end is no longer listed.
const LIFETIME: Duration = Duration::from_secs(30);
const INTERVAL: Duration = Duration::from_secs(10);
const LISTED_MAX: usize = 1_000;
/// Groups in a front end's row. All of it is written again whenever a lag changes.
const GROUPS_MAX: usize = 100;

/// A front end, as it describes itself.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FrontEndRow {
    /// The protocol: `etcd`, `kafka` or `http`.
    pub protocol: String,
    /// Advertised address.
    pub address: String,
    /// All its listeners. Empty for HTTP, and for a program that knows no named ones.
    #[serde(default)]
    pub listeners: Vec<Listener>,
    /// Lag in records of the consumer groups that have most, in this front end's partitions.
    pub lag: BTreeMap<String, u64>,
    /// The highest feature level that its program supports.
    #[serde(default)]
    pub feature_level: FeatureLevel,
    /// The topic with the highest `min.insync.replicas`, and that value, if it is above 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strictest_topic: Option<(String, u32)>,
}

impl FrontEndRow {
    /// Creates the row of a front end without consumer groups.
    pub fn new(protocol: &str, address: &str) -> Self {
        Self {
            protocol: protocol.to_owned(),
            address: address.to_owned(),
            listeners: vec![],
            lag: BTreeMap::new(),
            feature_level: FeatureLevel::NEWEST,
            strictest_topic: None,
        }
    }
}

/// Lists a front end for as long as it is polled.
pub async fn keep_listed(objects: Objects, describe: impl Fn() -> FrontEndRow) {
    loop {
        if let Err(why) = list(&objects, &describe).await {
            tracing::debug!(%why, "the front end is not listed");
        }
        objects.log().host().clock.sleep(INTERVAL).await;
    }
}

/// Returns when the lease ends.
async fn list(objects: &Objects, describe: impl Fn() -> FrontEndRow) -> Result<(), Box<dyn Error>> {
    let map = Map::open(objects, LIST).await?;
    let lease = map.grant(LIFETIME).await?;
    let mut listed = None;
    while lease.is_held() {
        let row = describe();
        if listed.as_ref() != Some(&row) {
            let key = format!("{} {}", row.protocol, row.address);
            map.put_leased(key, serde_json::to_vec(&row)?, lease.id())
                .await?;
            listed = Some(row);
        }
        objects.log().host().clock.sleep(INTERVAL).await;
    }
    Ok(())
}

/// A reusable reader of the list.
pub struct FrontEndList {
    objects: Objects,
    map: Option<Map>,
}

impl FrontEndList {
    /// Creates a reader. It sends nothing until the first read, and never creates the list.
    pub fn new(objects: &Objects) -> Self {
        Self {
            objects: objects.clone(),
            map: None,
        }
    }

    /// All front ends that run; none if the log cannot be read.
    pub async fn read(&mut self) -> Vec<FrontEndRow> {
        self.try_read().await.unwrap_or_default()
    }

    /// All front ends that run, or did so half a minute ago.
    ///
    /// # Errors
    /// [`OpenError`] if the log cannot be read.
    pub async fn try_read(&mut self) -> Result<Vec<FrontEndRow>, OpenError> {
        if self.map.is_none() {
            self.map = self.objects.find(LIST).await?;
        }
        let Some(map) = &self.map else {
            return Ok(vec![]);
        };

        let listed = map.scan(&Keys::all(), LISTED_MAX).await?.entries;
        let rows = listed
            .iter()
            .filter_map(|(_, row)| serde_json::from_slice(&row.value).ok());
        Ok(rows.collect())
    }
}

/// Names those of `front_ends` whose program lacks the newest feature level.
pub fn outdated(front_ends: &[FrontEndRow]) -> impl Iterator<Item = String> {
    front_ends
        .iter()
        .filter(|row| row.feature_level < FeatureLevel::NEWEST)
        .map(|row| format!("the {} front end at {}", row.protocol, row.address))
}

/// Keeps the hundred groups with most lag, so that a row fits in a record.
pub fn largest_lags(all: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_by_key(|(_, lag)| std::cmp::Reverse(*lag));
    all.into_iter().take(GROUPS_MAX).collect()
}

/// Lag of each consumer group, summed over all front ends.
pub fn total_lag(front_ends: &[FrontEndRow]) -> BTreeMap<&str, u64> {
    let mut total = BTreeMap::new();
    for (group, lag) in front_ends.iter().flat_map(|front_end| &front_end.lag) {
        *total.entry(group.as_str()).or_default() += lag;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: with 30,000 groups the row exceeded a record, and the front end was not listed.
    #[test]
    fn a_row_has_the_groups_with_most_lag() {
        let listed = largest_lags((0..1_000).map(|lag| (lag.to_string(), lag)).collect());
        assert_eq!((listed.len(), listed.values().min()), (100, Some(&900)));
    }
}
