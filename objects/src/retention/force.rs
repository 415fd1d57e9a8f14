//! Forced trims: they delete records that are still needed, and remove the objects that are lost.
//!
//! - R10 A forced trim removes the name of an object before its records. So no client that opens it
//!   writes updates that cannot be read. Exception: on a full disk the trim comes first.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};

use super::needs::RUNTIME;
use super::{RangeOwner, RequiredRange, RetentionError, RetentionPolicy};
use crate::directory::{DirectoryUpdate, Folder};
use crate::error::{PlayError, SnapshotError};
use crate::untyped_view::UntypedView;
use crate::{Keys, Object, ObjectPart, Transaction, snapshot};

/// Names that a forced trim removes in one transaction.
const REMOVED_TOGETHER: usize = 512;

/// Result of a forced trim.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ForcedTrim {
    /// Everything below it is trimmed.
    pub trimmed: Position,
    /// Needs that were violated.
    pub lose: Vec<RequiredRange>,
    /// Names of the objects that were lost.
    pub lost: Vec<String>,
}

impl RetentionPolicy {
    /// Trims up to `to`, even if records there are needed. First writes new snapshots of the
    /// runtime's own objects, above all of the directory. Objects without a remaining start point
    /// lose their names, so opening one later creates a new object.
    ///
    /// # Errors
    /// [`RetentionError`]. Names may have been removed, and records trimmed; call it again.
    pub fn trim_by_force(&self, to: Position) -> BoxFuture<'_, Result<ForcedTrim, RetentionError>> {
        Box::pin(async move {
            // Removes no name if the trim would be refused.
            self.log().check_trim(to).await?;

            let mut lost = self.reset_lost_runtime().await?;
            let mut lose = self.needs().await?;
            lose.retain(|need| need.from < to);
            self.save_runtime(&mut lose).await?;

            let named = self.find_lost(to).await?;
            // R10.
            if let Err(error) = self.remove_names(&named).await {
                tracing::info!(%error, "lost objects are removed after the trim");
            }
            lost.extend(named.into_iter().map(|(name, _)| name));

            let finish = async { Ok((self.log().trim(to).await?, self.remove_lost().await?)) };
            let (trimmed, more) = finish.await.inspect_err(|_: &RetentionError| {
                // Another call would not find them.
                if !lost.is_empty() {
                    tracing::warn!(?lost, "the trim has not finished, and has removed objects");
                }
            })?;
            self.save_unused(trimmed).await;

            lost.extend(more);
            lost.sort_unstable();
            lost.dedup();
            Ok(ForcedTrim {
                trimmed,
                lose,
                lost,
            })
        })
    }

    /// Removes the objects that cannot be read because their records were trimmed, and returns
    /// their names. Lost objects of the runtime start empty, and are named `milonga/KIND`: the
    /// directory of all names, the cursors, and this policy. For a mirror that was promoted before
    /// it had caught up.
    ///
    /// # Errors
    /// [`RetentionError`]. Call it again.
    pub fn remove_lost(&self) -> BoxFuture<'_, Result<Vec<String>, RetentionError>> {
        Box::pin(async move {
            let mut lost = self.reset_lost_runtime().await?;
            let named = self.find_lost(Position::FIRST).await?;
            self.remove_names(&named).await?;
            lost.extend(named.into_iter().map(|(name, _)| name));
            Ok(lost)
        })
    }

    /// Names of the objects whose newest snapshot refers to trimmed records, such as values of a
    /// map or batches of a partition. Their other contents can be read. Appends nothing.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn find_incomplete(&self) -> BoxFuture<'_, Result<Vec<String>, PlayError>> {
        Box::pin(async move {
            // The trim point is read first, since a later trim may rely on newer snapshots.
            let trimmed = self.log().trimmed().await?;
            let mut all = self.histories().await?;
            all.retain(|history| {
                let lowest = history.newest.as_ref().and_then(|it| it.refers_to);
                lowest.is_some_and(|lowest| lowest < trimmed)
            });
            Ok(all.into_iter().map(|history| history.name).collect())
        })
    }

    /// True if an object cannot be read because its records were trimmed, as in a mirror that has
    /// not caught up. Appends nothing.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn has_lost_objects(&self) -> BoxFuture<'_, Result<bool, PlayError>> {
        Box::pin(async move {
            // This replays the objects of the runtime.
            match self.needs().await {
                Ok(_) => Ok(!self.find_lost(Position::FIRST).await?.is_empty()),
                Err(PlayError::Trimmed(_)) => Ok(true),
                Err(error) => Err(error),
            }
        })
    }

    /// Writes snapshots of the runtime's objects among `needs`, and removes them from there.
    async fn save_runtime(&self, needs: &mut Vec<RequiredRange>) -> Result<(), RetentionError> {
        for name in RUNTIME {
            let what = RangeOwner::Object(name.to_owned());
            if needs.iter().any(|need| need.what == what) {
                let kind = self.runtime_kind(name);
                let view = UntypedView::new(self.objects(), StreamId::of_name(name), kind);
                // A snapshot is as of the last applied record. This one changes nothing, and
                // lies above all positions that will be trimmed (R6).
                self.objects().remove("milonga/none").await?;
                view.snapshot_with(self.log(), Position(u64::MAX)).await?;
                needs.retain(|need| need.what != what);
            }
        }
        Ok(())
    }

    /// Writes empty snapshots of the runtime's objects that are lost, and returns their names.
    async fn reset_lost_runtime(&self) -> Result<Vec<String>, RetentionError> {
        let log = self.log();
        let mut lost = vec![];
        for name in RUNTIME {
            let kind = self.runtime_kind(name);
            let view = UntypedView::new(self.objects(), StreamId::of_name(name), kind);
            let newest_manifest = async || {
                let manifests = snapshot::manifests(log, view.object()).await?;
                Ok::<_, PlayError>(manifests.into_keys().next_back())
            };

            // Read first: updates that follow another client's reset lie above it, in any term.
            let as_of = log.watermark().await.map_err(PlayError::from)?;
            let before = newest_manifest().await?;
            match view.sync().await {
                Ok(()) => continue,
                // Unless a new snapshot and its trim have overtaken the replay (R2).
                Err(PlayError::Trimmed(_)) if newest_manifest().await? == before => {}
                Err(error) => return Err(error.into()),
            }

            let object = view.object().clone();
            let empty = (kind.fresh)(Position::FIRST).snapshot();
            let written = snapshot::write(log, object, as_of, false, empty, None).await;
            written.map_err(SnapshotError::from)?;
            lost.push(format!("milonga/{name}"));
        }
        Ok(lost)
    }

    /// The objects that are lost, or will be after a trim up to `to`, ordered by name.
    async fn find_lost(&self, to: Position) -> Result<Vec<(String, StreamId)>, PlayError> {
        // In this order, an object created meanwhile is not taken for lost.
        let named = self.objects().all().await?;
        let remaining = self.histories_after_trim(to).await?;
        let remaining: BTreeSet<_> = remaining.iter().map(|it| it.object.stream).collect();
        let lost = named
            .into_iter()
            // A folder has nothing to lose, and would take its intact parts with it.
            .filter(|(_, listed)| listed.kind != Folder::KIND)
            .filter(|(_, listed)| !remaining.contains(&listed.stream));
        Ok(lost.map(|(name, listed)| (name, listed.stream)).collect())
    }

    /// Removes the names that still belong to the `lost` objects, which are ordered by name.
    async fn remove_names(&self, lost: &[(String, StreamId)]) -> Result<(), RetentionError> {
        let directory = self.objects().directory();
        for batch in lost.chunks(REMOVED_TOGETHER) {
            // One range covers the batch, since each check scans the whole directory.
            let key = |index: usize| Bytes::from(batch[index].0.clone());
            let range = ObjectPart::Keys(Keys::range(key(0)..=key(batch.len() - 1)));

            let body = |txn: &mut Transaction<'_>| {
                let mut listed = batch.to_vec();
                txn.read_part(&directory, range.clone(), |all| {
                    listed.retain(|(name, stream)| {
                        all.get(name).is_some_and(|entry| entry.stream == *stream)
                    });
                })?;
                for (name, _) in listed {
                    txn.update(&directory, &DirectoryUpdate::Remove(name));
                }
                Ok::<_, PlayError>(())
            };
            Box::pin(self.objects().transact(body)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Refusal, Request, Role, UnitRequest};

    use super::*;
    use crate::counter::CounterState;
    use crate::cursors::CursorCondition;
    use crate::replay::any_object::ObjectKind;
    use crate::retention::RetentionTask;
    use crate::testing::{Cluster, Fault, Gate, once};
    use crate::{Counter, Cursors, Map, Objects};

    fn policy(cluster: &Cluster, role: Role) -> RetentionPolicy {
        RetentionPolicy::of(&Objects::new(&cluster.client(role)))
    }

    async fn counter(cluster: &Cluster, name: &str) -> Counter {
        let objects = Objects::new(&cluster.client(Role::Trusted));
        Counter::open(&objects, name).await.unwrap()
    }

    /// Creates the counter `saved` with a snapshot and `lost` without, and returns a position above
    /// both.
    async fn two_counters(cluster: &Cluster) -> Position {
        let saved = counter(cluster, "saved").await;
        let lost = counter(cluster, "lost").await;
        saved.add(1).await.unwrap();
        let last = lost.add(1).await.unwrap();
        saved.snapshot().await.unwrap();
        last.next()
    }

    /// The values of `saved` and `lost`, for new clients.
    async fn values(cluster: &Cluster) -> [i64; 2] {
        let saved = counter(cluster, "saved").await.get().await;
        let lost = counter(cluster, "lost").await.get().await;
        [saved.unwrap(), lost.unwrap()]
    }

    /// R10. Regression: lost objects kept their names, and took writes that could not be read.
    #[tokio::test(start_paused = true)]
    async fn an_interrupted_forced_trim_leaves_no_unreadable_object() {
        let cluster = Cluster::new(1, 1, 1);
        let to = two_counters(&cluster).await;
        cluster.rule(move |_, request| match request {
            Request::Unit(UnitRequest::Trim { to: asked, .. }) if *asked == to => {
                Some(Fault::LoseReply)
            }
            _ => None,
        });

        let admin = policy(&cluster, Role::Control);
        admin.trim_by_force(to).await.unwrap_err();

        assert_eq!(cluster.trimmed("u-00"), to);
        assert_eq!(values(&cluster).await, [1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_forced_trim_removes_no_object() {
        let cluster = Cluster::new(1, 1, 1);
        let to = two_counters(&cluster).await;

        let writer = policy(&cluster, Role::Trusted);
        writer.trim_by_force(to).await.unwrap_err();

        assert_eq!(values(&cluster).await, [1, 1]);
    }

    /// Regression: objects were removed, and the advice was to try again.
    #[tokio::test(start_paused = true)]
    async fn a_forced_trim_above_a_damaged_record_fails_first_and_names_it() {
        let cluster = Cluster::new(1, 1, 1);
        let damaged = cluster.client(Role::Trusted).append("x").await.unwrap();
        let to = two_counters(&cluster).await;
        cluster.damage("u-00", damaged.0);

        let admin = policy(&cluster, Role::Control);
        let error = admin.trim_by_force(to).await.unwrap_err().to_string();

        assert!(error.contains("no log unit can read position 0"), "{error}");
    }

    /// A forced trim is the last way to free a disk.
    #[tokio::test(start_paused = true)]
    async fn names_that_a_full_disk_kept_are_removed_after_the_trim() {
        let cluster = Cluster::new(1, 1, 1);
        let to = two_counters(&cluster).await;
        let admin = policy(&cluster, Role::Control);
        admin.objects().remove("none").await.unwrap();
        admin.objects().directory().snapshot().await.unwrap();
        let mut is_full = true;
        cluster.rule(move |_, request| match request {
            Request::Unit(UnitRequest::Trim { to: asked, .. }) => {
                is_full &= *asked < to;
                None
            }
            Request::Unit(UnitRequest::Write { .. }) if is_full => {
                Some(Fault::Refuse(Refusal::DiskFull))
            }
            _ => None,
        });

        let forced = admin.trim_by_force(to).await.unwrap();

        assert_eq!((forced.trimmed, forced.lost), (to, vec!["lost".to_owned()]));
        assert_eq!(values(&cluster).await, [1, 0]);
    }

    /// Regression: only the parts of the snapshot were checked, so the object stayed unreadable.
    #[tokio::test(start_paused = true)]
    async fn an_update_made_during_a_snapshot_is_needed_like_its_parts() {
        let cluster = Cluster::new(1, 1, 1);
        let writer = counter(&cluster, "c").await;
        let other = counter(&cluster, "c").await;
        let as_of = writer.set(0).await.unwrap().next();
        let to = other.add(1).await.unwrap().next();
        let image = (ObjectKind::of::<CounterState>().fresh)(Position::FIRST).snapshot();
        let log = writer.log();
        let object = writer.named().clone();
        let written = snapshot::write(log, object, as_of, false, image, None).await;
        written.unwrap();

        let admin = policy(&cluster, Role::Control);
        assert_eq!(admin.trim_by_force(to).await.unwrap().lost, ["c"]);
    }

    /// The state of a mirror that has a snapshot of a map, but not the later copies of its values.
    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_refers_to_trimmed_values_is_found() {
        let cluster = Cluster::new(1, 1, 1);
        let admin = policy(&cluster, Role::Control);
        let map = Map::open(admin.objects(), "m").await.unwrap();
        map.keep_in_log(Some(0)).await.unwrap();
        let value = map.put("k", "v").await.unwrap();
        map.snapshot().await.unwrap();
        admin.objects().remove("none").await.unwrap();
        admin.objects().directory().snapshot().await.unwrap();

        admin
            .save_unused(admin.log().trim(value).await.unwrap())
            .await;
        assert!(admin.find_incomplete().await.unwrap().is_empty());
        admin.log().trim(value.next()).await.unwrap();

        assert_eq!(admin.find_incomplete().await.unwrap(), ["m"]);
        assert!(admin.remove_lost().await.unwrap().is_empty());
    }

    /// The state of a mirror that was promoted before it had the snapshots of its source.
    #[tokio::test(start_paused = true)]
    async fn objects_can_be_created_after_the_directory_was_lost() {
        let cluster = Cluster::new(1, 1, 1);
        let admin = policy(&cluster, Role::Control);
        let cursors = Cursors::of(admin.objects());
        cursors
            .move_to("c", Position::FIRST, CursorCondition::Always)
            .await
            .unwrap();
        let to = two_counters(&cluster).await;
        admin.log().trim(to).await.unwrap();

        let admin = policy(&cluster, Role::Control);
        assert_eq!(
            admin.remove_lost().await.unwrap(),
            ["milonga/directory", "milonga/cursors"]
        );

        assert_eq!(values(&cluster).await, [0, 0]);
        assert!(admin.remove_lost().await.unwrap().is_empty());
        admin.needs().await.unwrap();
    }

    /// R9. Regression: the object counted as lost, and its snapshot and later updates were trimmed.
    #[tokio::test(start_paused = true)]
    async fn an_unreadable_manifest_blocks_all_trims_until_it_is_back() {
        let cluster = Cluster::new(1, 1, 1);
        let admin = policy(&cluster, Role::Control);
        let mut task = RetentionTask::new(admin.objects());
        let saved = counter(&cluster, "c").await;
        let to = saved.add(1).await.unwrap().next();
        task.trim(to).await.unwrap();
        let manifests = snapshot::manifests(admin.log(), saved.named()).await;
        let (manifest, _) = manifests.unwrap().pop_last().unwrap();
        let end = saved.add(1).await.unwrap().next();
        let record = cluster.slot("u-00", manifest.0);
        cluster.damage("u-00", manifest.0);

        for refused in [task.trim(end).await.err(), admin.remove_lost().await.err()] {
            let is_named = matches!(refused, Some(RetentionError::Play(PlayError::Lost(at))) if at == manifest);
            assert!(is_named, "{refused:?}");
        }

        cluster.put("u-00", manifest.0, record);
        assert_eq!(counter(&cluster, "c").await.get().await.unwrap(), 2);
    }

    /// R9. Found by review: the directory counted as lost, and started empty.
    #[tokio::test(start_paused = true)]
    async fn an_unreadable_snapshot_of_the_directory_is_waited_for() {
        for is_manifest in [true, false] {
            let cluster = Cluster::new(1, 1, 1);
            let to = two_counters(&cluster).await;
            let first = policy(&cluster, Role::Control);
            let directory = first.objects().directory();
            let nothing = crate::directory::DirectoryUpdate::Remove(String::new());
            crate::testing::pad_snapshots(&directory, &nothing).await;
            RetentionTask::new(first.objects()).trim(to).await.unwrap();
            let manifests = snapshot::manifests(first.log(), directory.named()).await;
            let damaged: Vec<_> = (manifests.unwrap().into_iter())
                .map(|(at, manifest)| if is_manifest { at } else { manifest.chunks[0] })
                .map(|at| (at.0, cluster.slot("u-00", at.0)))
                .collect();
            damaged
                .iter()
                .for_each(|(at, _)| cluster.damage("u-00", *at));

            let admin = policy(&cluster, Role::Control);
            for refused in [
                admin.remove_lost().await.err(),
                admin.trim_by_force(to).await.err(),
            ] {
                let is_named = matches!(refused, Some(RetentionError::Play(PlayError::Lost(_))));
                assert!(is_named, "{is_manifest}: {refused:?}");
            }

            for (at, record) in damaged {
                cluster.put("u-00", at, record);
            }
            assert!(admin.remove_lost().await.unwrap().is_empty());
            assert_eq!(values(&cluster).await, [1, 1]);
        }
    }

    /// Found by review: the directory got no snapshot if another object of the runtime was lost.
    #[tokio::test(start_paused = true)]
    async fn lost_cursors_do_not_cost_the_directory() {
        let cluster = Cluster::new(1, 1, 1);
        let first = policy(&cluster, Role::Control);
        let cursors = Cursors::of(first.objects());
        let moved = cursors.move_to("c", Position::FIRST, CursorCondition::Always);
        let (moved, _) = moved.await.unwrap();
        first.log().trim(moved.next()).await.unwrap();
        let to = two_counters(&cluster).await;

        let forced = policy(&cluster, Role::Control).trim_by_force(to).await;

        assert_eq!(forced.unwrap().lost, ["lost", "milonga/cursors"]);
        assert_eq!(values(&cluster).await, [1, 0]);
    }

    /// Found by review: it was removed with all its updates.
    #[tokio::test(start_paused = true)]
    async fn an_object_does_without_a_snapshot_from_before_its_first_update() {
        let cluster = Cluster::new(1, 1, 1);
        let late = counter(&cluster, "late").await;
        late.snapshot().await.unwrap();
        let to = late.add(1).await.unwrap();

        let forced = policy(&cluster, Role::Control).trim_by_force(to).await;

        assert!(forced.unwrap().lost.is_empty());
        assert_eq!(counter(&cluster, "late").await.get().await.unwrap(), 1);
    }

    /// Found by review: the value was older than the newest snapshot, and seemed not to be needed.
    #[tokio::test(start_paused = true)]
    async fn a_value_that_a_roll_back_restored_is_copied_before_a_trim() {
        let cluster = Cluster::new(1, 1, 1);
        let admin = policy(&cluster, Role::Control);
        let map = Map::open(admin.objects(), "m").await.unwrap();
        map.keep_in_log(Some(100)).await.unwrap();
        let old = map.put("k", "a".repeat(200)).await.unwrap();
        let to = map.put("k", "b".repeat(200)).await.unwrap();
        let directory = admin.objects().directory();
        directory.snapshot().await.unwrap();
        map.snapshot().await.unwrap();
        admin.objects().roll_back(&["m"], old).await.unwrap();

        RetentionTask::new(admin.objects()).trim(to).await.unwrap();
        assert_eq!(admin.lacks_snapshot(to).await.unwrap(), None);
        admin.trim_by_force(to).await.unwrap();

        let objects = Objects::new(&cluster.client(Role::Reader));
        let found = Map::open(&objects, "m").await.unwrap().get(b"k").await;
        assert_eq!(found.unwrap().unwrap().value, "a".repeat(200));
    }

    /// Found by review: a copy of the directory that could not be loaded again listed no object.
    #[tokio::test(start_paused = true)]
    async fn an_object_does_not_count_as_removed_while_the_directory_is_unreadable() {
        let cluster = Cluster::new(1, 1, 1);
        let overtaken = counter(&cluster, "saved").await;
        let to = two_counters(&cluster).await;
        cluster.client(Role::Control).trim(to).await.unwrap();

        overtaken.objects().all().await.unwrap_err();

        assert!(!overtaken.is_removed());
    }

    /// The name changes its object while the record of the removal waits for its position.
    #[tokio::test(start_paused = true)]
    async fn a_forced_trim_spares_a_new_object_with_the_name_of_a_lost_one() {
        let cluster = Cluster::new(1, 1, 1);
        let to = two_counters(&cluster).await;
        let admin = policy(&cluster, Role::Control);
        admin.objects().remove("none").await.unwrap();
        admin.objects().directory().snapshot().await.unwrap();
        let gate = Gate::new();
        cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
        let recreate = async {
            gate.arrived().await;
            let other = Objects::new(&cluster.client(Role::Trusted));
            other.remove("lost").await.unwrap();
            counter(&cluster, "lost").await.add(7).await.unwrap();
            gate.open();
        };

        let (forced, ()) = tokio::join!(biased; admin.trim_by_force(to), recreate);

        assert_eq!(forced.unwrap().trimmed, to);
        assert_eq!(values(&cluster).await, [1, 7]);
    }
}
