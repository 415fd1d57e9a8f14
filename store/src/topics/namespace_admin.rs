//! Operations on namespaces that need no running front end, for tools that trim, restore or remove.
//!
//! A namespace is all that front ends of the same name serve. Its catalogue is the object `NAME`.
//! Its parts are the object `NAME/transactions`, and a folder for each topic with its partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use milonga_client::{Unavailable, agreed_time};
use milonga_host::clock::millis;
use milonga_objects::cursors::CursorCondition;
use milonga_objects::{Cursors, Object, Objects, OpenError, PlayError, View};
use milonga_wire::{FeatureLevel, Position};

use crate::keys::keyspace::Keyspace;
use crate::topics::catalog::{
    Catalog, CatalogUpdate, GroupExpiry, TopicEntry, folder_of, object_of,
};
use crate::topics::config::settings;
use crate::topics::groups::share::partition::SharePartition;
use crate::topics::open::CONCURRENT_PARTITIONS_MAX;
use crate::topics::partitions::cache::SharedCache;
use crate::topics::partitions::partition::{Partition, PartitionUpdate};
use crate::topics::partitions::partition_handle::PartitionHandle;
use crate::topics::transaction_table::{TransactionTable, TransactionUpdate};

/// Makes the types of keyspaces, catalogues, transactions and share partitions known to `objects`,
/// for snapshots without a front end, and to decide the transactions of others (TXN-3). Snapshots
/// of partitions would release nothing.
pub fn register(objects: &Objects) {
    objects.load_when_checked::<Keyspace>();
    objects.load_when_checked::<Catalog>();
    objects.load_when_checked::<TransactionTable>();
    objects.register::<SharePartition>();
}

/// The names of the objects with topics, partitions or transactions, each with its namespace.
///
/// # Errors
/// [`PlayError`]: the directory could not be read.
pub async fn parts(objects: &Objects) -> Result<BTreeMap<String, String>, PlayError> {
    let all = objects.all().await?;
    let by_stream: BTreeMap<_, _> = all.iter().map(|it| (it.1.stream, it)).collect();
    let parts = all.iter().filter_map(|object| {
        let line =
            std::iter::successors(Some(object), |(_, it)| by_stream.get(&it.parent?).copied());
        let (namespace, _) = line.skip(1).find(|(_, it)| it.kind == Catalog::KIND)?;
        Some((object.0.clone(), namespace.clone()))
    });
    Ok(parts.collect())
}

/// The sources of change feeds in all namespaces, such as `map:stock`, each with one topic. A
/// catalogue that has stopped runs no feeds, and is left out.
///
/// # Errors
/// [`PlayError`]: the log could not be read.
pub async fn feeds(objects: &Objects) -> Result<BTreeMap<String, String>, PlayError> {
    register(objects);
    let all = objects.all().await?.into_iter();
    let mut feeds = BTreeMap::new();
    for (_, listed) in all.filter(|(_, it)| it.kind == Catalog::KIND) {
        let catalog: View<Catalog> = objects.host(listed.stream);
        let feed = |(name, topic): (&String, &TopicEntry)| {
            Some((topic.settings.get(settings::CHANGES)?.clone(), name.clone()))
        };
        let found = catalog.read(|all| all.topics.iter().filter_map(feed).collect::<Vec<_>>());
        match found.await {
            Err(error @ PlayError::Unavailable(_)) => return Err(error),
            found => feeds.extend(found.unwrap_or_default()),
        }
    }
    Ok(feeds)
}

/// Removes what the [`parts`] of a removed namespace leave behind: the cursors of their change
/// feeds, which would keep the history of their maps.
///
/// # Errors
/// [`OpenError`]. Some of them may have been removed.
pub async fn remove_parts(objects: &Objects, names: &[String]) -> Result<(), OpenError> {
    let cursors = Cursors::of(objects);
    for (name, _) in cursors.all().await? {
        if names.contains(&name) {
            cursors.remove(&name, CursorCondition::Always).await?;
        }
    }
    Ok(())
}

/// Deletes the topic `NAMESPACE/TOPIC` as `DeleteTopics` does, also on a full disk. With
/// `@POSITION`, only the one that was created there. Returns false if there is no such topic.
///
/// # Errors
/// [`OpenError`]. If the topic was deleted, a front end removes its records, and so does another
/// call with `@POSITION`.
pub async fn delete_topic(objects: &Objects, path: &str) -> Result<bool, OpenError> {
    let Some((namespace, topic)) = path.rsplit_once('/') else {
        return Ok(false);
    };
    let listed = objects.look_up(namespace).await?;
    let Some(listed) = listed.filter(|it| it.kind == Catalog::KIND) else {
        return Ok(false);
    };

    register(objects);
    let catalog: View<Catalog> = objects.host(listed.stream);
    let (name, created) = match topic.split_once('@') {
        Some((name, at)) => (name, at.parse().ok().map(Position)),
        None => (
            topic,
            catalog
                .read(|it| Some(it.topics.get(topic)?.created))
                .await?,
        ),
    };
    let Some(created) = created else {
        return Ok(false);
    };

    let folder = folder_of(namespace, name, created);
    // Before the deletion: a topic is older than its folder, so this is not that of a later one.
    let has_folder = objects
        .look_up(&folder)
        .await?
        .is_some_and(|it| it.parent == Some(listed.stream));

    let delete = CatalogUpdate::DeleteTopic {
        name: name.to_owned(),
        created,
    };
    let (_, deleted) = catalog.update(&delete).await?;
    if deleted.is_err() && !has_folder {
        return Ok(false);
    }

    remove_parts(objects, &[object_of(namespace, name, 0, created)]).await?;
    objects.remove(&folder).await?;
    Ok(true)
}

/// The reason why [`expire_unused`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ExpireError {
    /// The object is missing, or of another kind. Nothing changed.
    #[error(
        "`{0}` has no groups or transactional ids; expected a name like `kafka` or `kafka/transactions`"
    )]
    NotFound(String),
    /// The cluster's feature level is too low. Nothing changed.
    #[error("this needs feature level {0}; run `milonga cluster upgrade` first")]
    LevelTooLow(FeatureLevel),
    /// The log has failed. The deletion may have taken place, and can be repeated.
    #[error(transparent)]
    Log(#[from] OpenError),
}

/// Deletes the groups of the namespace `name`, or the ids of `NAMESPACE/transactions`, that have
/// been unused for `age`, but no group with an offset of a transaction (KAFKA-95). It takes one
/// small record, so it works on a full disk. Returns the number of those that were unused just
/// before that record.
///
/// # Errors
/// [`ExpireError`].
pub async fn expire_unused(
    objects: &Objects,
    name: &str,
    age: Duration,
) -> Result<usize, ExpireError> {
    let decided = objects.log().newest_layout().await;
    let level = decided
        .map_err(|why| OpenError::Play(why.into()))?
        .layout
        .level;

    register(objects);
    let listed = objects.look_up(name).await.map_err(OpenError::Play)?;
    match listed
        .as_ref()
        .map(|entry| (entry.kind.as_str(), entry.stream, entry.parent))
    {
        Some((Catalog::KIND, stream, _)) => {
            let catalog = objects.host(stream);
            let expiry = plan_group_expiry(&catalog, name, age).await?;
            expire_groups(&catalog, expiry, level).await
        }
        Some((TransactionTable::KIND, stream, Some(namespace))) => {
            Ok(expire_ids(&objects.host(namespace), &objects.host(stream), age).await?)
        }
        Some(_) | None => Err(ExpireError::NotFound(name.to_owned())),
    }
}

async fn plan_group_expiry(
    catalog: &View<Catalog>,
    namespace: &str,
    age: Duration,
) -> Result<GroupExpiry, OpenError> {
    let mut unchanged_since = position_of_age(catalog, age).await?;

    // A transaction would commit its records without the offsets of a deleted group. It has changed
    // that group since its beginning.
    let objects = catalog.objects();
    if let Some(listed) = objects
        .look_up(&format!("{namespace}/transactions"))
        .await?
    {
        let table: View<TransactionTable> = objects.host(listed.stream);
        let lower = |table: &TransactionTable| {
            let pending = table.all().filter(|(_, entry)| !entry.offsets.is_empty());
            pending
                .filter_map(|(_, entry)| entry.began)
                .fold(unchanged_since, Position::min)
        };
        unchanged_since = table.read(lower).await?;
    }

    Ok(GroupExpiry {
        unchanged_since,
        with_shares: age.is_zero(),
        with_transactional: false,
    })
}

async fn expire_groups(
    catalog: &View<Catalog>,
    expiry: GroupExpiry,
    level: FeatureLevel,
) -> Result<usize, ExpireError> {
    let (unchanged_since, with_shares) = (expiry.unchanged_since, expiry.with_shares);
    let unsparing = GroupExpiry::of_all(unchanged_since, with_shares);
    let counts = catalog.read(|all| [expiry, unsparing].map(|one| all.expiring_groups(one).len()));
    let [expiring, unused] = counts.await.map_err(OpenError::from)?;
    if expiring == 0 {
        return Ok(0);
    }

    let update = if expiring == unused {
        CatalogUpdate::ExpireGroups {
            unchanged_since,
            with_shares,
        }
    } else if level >= FeatureLevel::OFFSET_RETENTION {
        CatalogUpdate::ExpirePlainGroups(expiry)
    } else {
        return Err(ExpireError::LevelTooLow(FeatureLevel::OFFSET_RETENTION));
    };
    let _ = catalog.update(&update).await.map_err(OpenError::from)?;
    Ok(expiring)
}

async fn expire_ids(
    catalog: &View<Catalog>,
    table: &View<TransactionTable>,
    age: Duration,
) -> Result<usize, OpenError> {
    let unchanged_since = position_of_age(catalog, age).await?;
    let count = table
        .read(|all| all.unused_ids(unchanged_since).len())
        .await?;

    if count > 0 {
        let _ = table
            .update(&TransactionUpdate::ExpireIds { unchanged_since })
            .await?;
    }
    Ok(count)
}

/// A position below which all records have at least this `age`, by the clocks of the servers.
async fn position_of_age(catalog: &View<Catalog>, age: Duration) -> Result<Position, PlayError> {
    let log = catalog.log();
    if age.is_zero() {
        return Ok(log.end().await?.counter);
    }

    let no_time = || {
        Unavailable::Protocol("the servers do not agree on the time; check their clocks".to_owned())
    };
    let now_ms = agreed_time(log).await.ok_or_else(no_time)?;
    catalog
        .read(|state| state.times.older_than(millis(age), now_ms))
        .await
}

/// The namespaces that a front end has served in this cluster, not only in one that it was copied
/// from.
///
/// # Errors
/// [`OpenError`].
pub async fn served_namespaces(objects: &Objects) -> Result<Vec<String>, OpenError> {
    register(objects);
    let cluster = objects.log().caller().cluster;
    let mut served = vec![];
    for (name, listed) in objects.all().await? {
        if listed.kind == Catalog::KIND {
            let catalog: View<Catalog> = objects.host(listed.stream);
            if catalog.read(|it| it.adopted_by(cluster)).await?.is_some() {
                served.push(name);
            }
        }
    }
    Ok(served)
}

/// Sets `retention.ms` of all topics to no limit, without a front end: the first one on a
/// restored backup would delete its old records. Leaves the namespaces in `except` unchanged.
///
/// # Errors
/// [`OpenError`]. Some topics may have been changed; call it again.
pub async fn keep_old_records(objects: &Objects, except: &[String]) -> Result<(), OpenError> {
    register(objects);
    let all = objects.all().await?.into_iter();
    for (_, listed) in all.filter(|(name, it)| it.kind == Catalog::KIND && !except.contains(name)) {
        let catalog: View<Catalog> = objects.host(listed.stream);
        let topics = catalog.read(|it| it.topics.keys().cloned().collect::<Vec<_>>());
        let unlimited = async |name: &String| {
            let settings = [("retention.ms".to_owned(), Some("-1".to_owned()))].into();
            let name = name.clone();
            catalog
                .update(&CatalogUpdate::Configure { name, settings })
                .await
        };
        for some in topics.await?.chunks(CONCURRENT_PARTITIONS_MAX) {
            try_join_all(some.iter().map(unlimited)).await?;
        }
    }
    Ok(())
}

/// Prepares a forced trim up to `position`, without a front end: deletes the records of all
/// partitions up to the last one below it, and makes the types of all objects known to
/// `objects`, for snapshots. Topics, groups and offsets stay. Returns the partitions that lost
/// records, with their new start offsets.
///
/// # Errors
/// [`OpenError`]. Some partitions may have lost their records; call it again.
pub async fn delete_records_below(
    objects: &Objects,
    position: Position,
) -> Result<Vec<(String, u64)>, OpenError> {
    register(objects);
    let mut all = objects.all().await?;
    all.retain(|(_, listed)| listed.kind == Partition::KIND);

    let mut shortened = vec![];
    for some in all.chunks(CONCURRENT_PARTITIONS_MAX) {
        let views: Vec<_> = some.iter().map(|(_, it)| objects.host(it.stream)).collect();
        let deleted = join_all(views.iter().map(|view| delete_below(view, position))).await;
        for ((name, _), deleted) in some.iter().zip(deleted) {
            match deleted {
                Ok(start) => shortened.extend(start.map(|start| (name.clone(), start))),
                // An earlier forced trim has lost it.
                Err(OpenError::Play(PlayError::Trimmed(_))) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(shortened)
}

/// Raises the log start offset of a partition above all batches below `position`. Returns that
/// offset if there were any.
async fn delete_below(
    view: &View<Partition>,
    position: Position,
) -> Result<Option<u64>, OpenError> {
    let unreadable = |_| {
        let why = "the index of a partition cannot be read; try again".to_owned();
        PlayError::from(Unavailable::Protocol(why))
    };

    view.sync().await?;
    let partition = PartitionHandle::new(view.clone(), "", Position::FIRST, &SharedCache::new(0));
    let below = partition.look_up(|it, loaded| it.index().end_below(position, loaded));
    let Some(below) = below.await.map_err(unreadable)? else {
        return Ok(None);
    };

    let (_, start) = view.update(&PartitionUpdate::Trim { below }).await?;
    if let Some(narrow) = partition.due_narrowing().await.map_err(unreadable)? {
        let _ = view.update(&narrow).await?;
    }
    Ok(start.ok())
}
