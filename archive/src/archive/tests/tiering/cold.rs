//! Archives whose old chunks a lifecycle rule has moved to cold storage.

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

impl ArchivedCluster {
    /// Moves all chunks and the mark to cold storage, and returns their names.
    fn move_to_cold(&self) -> Vec<String> {
        let names = self.store.objects().clone().into_keys();
        let is_old = |name: &String| name.starts_with(CHUNKS) || name.starts_with("archive/");
        let names: Vec<_> = names.filter(is_old).collect();
        self.store.set_cold(names.iter().cloned().collect());
        names
    }

    async fn names_the_rule(&self) -> bool {
        let issues = ClusterStatus::of(&self.log).await.unwrap().issues;
        format!("{issues:?}").contains("lifecycle rule")
    }
}

/// Merges, the pruning of [`SHORT`] and the checks of a new writer all meet those chunks.
#[tokio::test(start_paused = true)]
async fn new_records_are_copied_and_offloaded_past_cold_chunks() {
    let mut archived = ArchivedCluster::tiered().await;
    let cold = archived.move_to_cold();
    archived.restart_all();

    let policy = archived.policy();
    policy.trim_stream(SHORT, Position(8)).await.unwrap();
    for _ in 0..12 {
        archived.add("e").await;
        archived.wait(MINUTE / 4).await;
    }

    assert_eq!(archived.on_units().await, "x");
    assert!(archived.report().await.failures().is_empty());
    assert!(archived.names_the_rule().await);
    let error = read(&archived.log, KEPT).await.unwrap_err().to_string();
    assert!(error.contains("lifecycle rule"), "{error}");
    assert!(
        cold.iter()
            .all(|name| archived.store.objects().contains_key(name))
    );

    archived.store.set_cold([].into());
    archived.wait(HOUR + MINUTE).await;
    assert_eq!(archived.issues().await, [""; 0]);
    assert_eq!(archived.kept().await, "abcd".to_owned() + &"e".repeat(12));
}

/// TIER-1.
#[tokio::test(start_paused = true)]
async fn records_in_a_cold_chunk_stay_on_the_units_and_hold_up_no_other_stream() {
    let archived = ArchivedCluster::enabled("kk").await;
    archived.move_to_cold();
    archived.append("s").await;

    archived.retain_locally(Some(NOTHING)).await;
    let policy = archived.policy();
    policy.retain_locally(SHORT, Some(NOTHING)).await.unwrap();
    archived.wait(MINUTE).await;

    assert_eq!(archived.on_units().await, "kk");
    let offloaded = archived.log.offloaded_streams().await.unwrap();
    assert!(offloaded.into_keys().eq([SHORT]));
    let why = archived.report().await.offload_failure.unwrap();
    assert!(why.contains("lifecycle rule"), "{why}");
}

/// Otherwise the first to notice would be a restore.
#[tokio::test(start_paused = true)]
async fn the_status_names_the_rule_although_nothing_reads_old_chunks() {
    let archived = ArchivedCluster::enabled("sk").await;
    archived.move_to_cold();
    archived.append("k").await;

    archived.wait(HOUR + MINUTE).await;

    assert!(archived.names_the_rule().await);
}
