//! Decides whether a server is dead: the layout servers probe a suspect before it is removed
//! (failure confirmation).
//!
//! A client that cannot reach a server has learnt something about the network between them. In a
//! one-way partition each side blames the other. Therefore only the probes of the layout servers
//! count, made after they were asked: neither the client's own failed calls nor a silent layout
//! server has any weight (H29).

use futures_util::stream::{FuturesUnordered, StreamExt};
use milonga_host::CallError;
use milonga_wire::{Layout, LayoutReply, LayoutRequest, Refusal, ServerEntry, ServerKind};

use crate::cluster::calls::ServerFailure;
use crate::control::change::layout_servers::send_layouts;
use crate::control::timings::TIMINGS;
use crate::log::Log;

/// Answer of one layout server.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
enum ProbeResult {
    /// The suspect answered its probe.
    Healthy,
    /// The suspect failed its probe.
    Failed,
    /// The layout server gave no result.
    Missing,
}

/// Result of all probes.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(crate) enum DeathVerdict {
    /// The suspect failed the probes of a majority of the layout servers.
    Dead,
    /// So many probes succeeded that no majority can confirm a failure.
    Alive,
    /// Too few layout servers answered, or they disagree.
    Undecided,
}

/// Counts `results`, one for each layout server.
fn majority_verdict(results: &[ProbeResult]) -> DeathVerdict {
    let majority = results.len() / 2 + 1;
    let count = |wanted| results.iter().filter(|result| **result == wanted).count();
    if count(ProbeResult::Failed) >= majority {
        DeathVerdict::Dead
    } else if count(ProbeResult::Healthy) + majority > results.len() {
        DeathVerdict::Alive
    } else {
        DeathVerdict::Undecided
    }
}

/// Has every layout server of `layout` probe `suspect`, which is listed as a `kind`. Returns one
/// result for each, in the layout's order. Stops early once the [`majority_verdict`] is certain,
/// the results are `enough`, or a newer layout is known.
async fn probe_suspect(
    log: &Log,
    layout: &Layout,
    suspect: &ServerEntry,
    kind: ServerKind,
    enough: fn(&[ProbeResult]) -> bool,
) -> Vec<ProbeResult> {
    let calls = log
        .calls
        .with_timeout(log.calls.within.max(TIMINGS.verdict));
    let request = LayoutRequest::ProbeSuspect {
        of: Box::new(suspect.clone()),
        kind,
    };
    let mut running: FuturesUnordered<_> = layout
        .layout_servers
        .iter()
        .enumerate()
        .map(|(index, server)| {
            let ask = || calls.layout(server, layout.term, request.clone());
            async move {
                let mut answer = ask().await;
                // A bare majority needs every answer, about every silent server, in one survey.
                if let Err(ServerFailure::Call(CallError::Lost { .. })) = answer {
                    answer = ask().await;
                }

                // The majority may need one that lags. It probes only servers that it knows (E3),
                // and refuses all who wait at each layout that it catches up with.
                let lag = match answer.as_ref().err().and_then(ServerFailure::refusal) {
                    Some(Refusal::Behind { newest }) => Some(*newest),
                    Some(Refusal::Decided { newest }) if newest.layout.term <= layout.term => {
                        Some(Some(newest.layout.term))
                    }
                    Some(_) | None => None,
                };
                if let (Some(newest), Some(known)) = (lag, log.shared.layouts.known()) {
                    Box::pin(send_layouts(log, server, newest, &known)).await;
                    answer = ask().await;
                }

                if let Err(ServerFailure::Refused(_, Refusal::Decided { newest })) = &answer {
                    log.shared.layouts.offer(newest);
                    if !log.is_newer_than(layout.term) {
                        // A failure leaves the verdict to the other answers.
                        let _ = log.shared.layouts.refresh().await;
                    }
                }
                let result = match answer {
                    Ok(LayoutReply::SuspectProbed { trouble: None }) => ProbeResult::Healthy,
                    Ok(LayoutReply::SuspectProbed { trouble: Some(_) }) => ProbeResult::Failed,
                    Ok(_) | Err(_) => ProbeResult::Missing,
                };
                (index, result)
            }
        })
        .collect();

    let mut results = vec![ProbeResult::Missing; layout.layout_servers.len()];
    while majority_verdict(&results) == DeathVerdict::Undecided
        && !enough(&results)
        && !log.is_newer_than(layout.term)
        && let Some((index, result)) = running.next().await
    {
        results[index] = result;
    }
    results
}

/// Decides whether `suspect` is dead: only if a majority of the layout servers confirms its
/// failure.
pub(crate) async fn decide_if_dead(
    log: &Log,
    layout: &Layout,
    suspect: &ServerEntry,
    kind: ServerKind,
) -> DeathVerdict {
    let results = probe_suspect(log, layout, suspect, kind, |_| false).await;
    let verdict = majority_verdict(&results);
    tracing::debug!(server = %suspect.name, ?verdict, "failure confirmation");
    verdict
}

/// True if `suspect` passes the probe of any layout server. Behind a broken link between two of
/// three machines, neither end gets a majority for any verdict.
pub(crate) async fn is_reached_by_any(
    log: &Log,
    layout: &Layout,
    suspect: &ServerEntry,
    kind: ServerKind,
) -> bool {
    let is_reached = |results: &[ProbeResult]| results.contains(&ProbeResult::Healthy);
    is_reached(&probe_suspect(log, layout, suspect, kind, is_reached).await)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use milonga_wire::{DecidedLayout, Role};

    use super::*;
    use crate::control::caretaking::{LayoutEdit, change};
    use crate::testing::{Cluster, Fault};

    const HEALTHY: ProbeResult = ProbeResult::Healthy;
    const FAILED: ProbeResult = ProbeResult::Failed;
    const MISSING: ProbeResult = ProbeResult::Missing;

    /// H29: the majority is one of the layout's servers, not of those that answered.
    #[test]
    fn a_suspicion_is_confirmed_only_by_a_majority_that_found_trouble_itself() {
        use DeathVerdict::{Alive, Dead, Undecided};
        for (results, expected) in [
            (vec![FAILED], Dead),
            (vec![HEALTHY], Alive),
            (vec![MISSING], Undecided),
            (vec![FAILED, MISSING, MISSING], Undecided),
            (vec![FAILED, MISSING, HEALTHY], Undecided),
            (vec![FAILED, MISSING, FAILED], Dead),
            (vec![FAILED, HEALTHY, FAILED], Dead),
            (vec![FAILED, HEALTHY, HEALTHY], Alive),
            (vec![MISSING, HEALTHY, HEALTHY], Alive),
            (vec![MISSING, MISSING, MISSING], Undecided),
            (vec![FAILED, FAILED, MISSING, MISSING, HEALTHY], Undecided),
            (vec![FAILED, FAILED, FAILED, MISSING, HEALTHY], Dead),
        ] {
            assert_eq!(majority_verdict(&results), expected, "{results:?}");
        }
    }

    /// Probes the first unit of `cluster` through the layout servers.
    async fn on_unit(cluster: &Cluster, log: &Log) -> Vec<ProbeResult> {
        let layout = cluster.layout();
        probe_suspect(log, &layout, &layout.units[0], ServerKind::LogUnit, |_| {
            false
        })
        .await
    }

    async fn reaches_unit(cluster: &Cluster, log: &Log) -> bool {
        let unit = cluster.layout().units[0].clone();
        log.calls.describe(&unit, ServerKind::LogUnit).await.is_ok()
    }

    /// H29; machi, flapping: a client behind a one-way partition would have all servers beyond it
    /// removed.
    #[tokio::test(start_paused = true)]
    async fn a_client_that_alone_does_not_reach_a_unit_finds_no_support() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        cluster.cut(log.caller().name.as_str(), "u-00");
        assert!(!reaches_unit(&cluster, &log).await);

        let results = on_unit(&cluster, &log).await;

        assert_eq!(results, [HEALTHY]);
        assert_eq!(majority_verdict(&results), DeathVerdict::Alive);
        assert_eq!(cluster.seen("u-00", "probe"), 1, "it was probed for this");
    }

    /// H29: the layout server's own connection counts, whether it is cut or the suspect is down or
    /// broken.
    #[tokio::test(start_paused = true)]
    async fn a_unit_that_the_layout_servers_do_not_reach_either_is_confirmed() {
        let troubles: [fn(&Cluster); 3] = [
            |cluster| cluster.rule(|to, _| (to == "u-00").then_some(Fault::Down)),
            |cluster| cluster.cut("l-0", "u-00"),
            // A gray failure: it still describes itself.
            |cluster| {
                cluster.rule(|to, request| {
                    let why = "the cable is out".to_owned();
                    let refuse = Fault::Refuse(Refusal::DiskFailed { why });
                    (to == "u-00" && request.verb() == "probe").then_some(refuse)
                });
            },
        ];
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);

        for happen in troubles {
            happen(&cluster);
            assert_eq!(on_unit(&cluster, &log).await, [FAILED]);

            cluster.heal();
            log.pause(Duration::from_millis(100)).await;
            assert_eq!(on_unit(&cluster, &log).await, [HEALTHY]);
        }
    }

    /// H29: neither a layout server that is down nor one that refuses confirms anything, whatever
    /// the client saw itself.
    #[tokio::test(start_paused = true)]
    async fn silent_and_refusing_layout_servers_confirm_nothing() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        let name = log.caller().name.clone();
        cluster.cut(name.as_str(), "u-00");
        cluster.cut(name.as_str(), "l-0");
        let results = on_unit(&cluster, &log).await;
        assert_eq!(results, [MISSING]);
        assert_eq!(majority_verdict(&results), DeathVerdict::Undecided);

        cluster.heal();
        cluster.rule(|to, _| {
            let what = "probes of suspects".to_owned();
            let busy = Fault::Refuse(Refusal::Busy { what });
            (to == "l-0").then_some(busy)
        });
        let results = on_unit(&cluster, &log).await;
        assert_eq!(results, [MISSING]);
    }

    /// Regression: it refused the probe, and got the layouts only in the term that waited for that.
    #[tokio::test(start_paused = true)]
    async fn a_layout_server_that_has_missed_a_new_unit_confirms_its_failure() {
        let cluster = Cluster::with_layout_servers(1, 2, 1, 3);
        let log = cluster.client(Role::Control);
        cluster.rule(|to, _| (to == "l-2").then_some(Fault::Down));
        let unit = cluster.add_unit("new");
        let edit = LayoutEdit {
            spares: vec![unit.clone()],
            ..LayoutEdit::default()
        };
        let decided = change(&log, &edit, "a test").await.unwrap();
        log.pause(Duration::from_secs(10)).await;

        cluster.heal();
        cluster.rule(|to, _| ["l-0", "new"].contains(&to).then_some(Fault::Down));
        let verdict = decide_if_dead(&log, &decided.layout, &unit, ServerKind::LogUnit).await;

        assert_eq!(verdict, DeathVerdict::Dead);
    }

    /// Regression: the verdict waited for the silent third one, and appends with it.
    #[tokio::test(start_paused = true)]
    async fn a_layout_server_that_catches_up_during_its_probe_is_asked_again() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        let newest = Box::new(DecidedLayout::clone(&log.layout().await.unwrap()));
        let mut refusal = Some(Fault::Refuse(Refusal::Decided { newest }));
        cluster.rule(move |to, _| refusal.take_if(|_| to == "l-0"));

        assert_eq!(on_unit(&cluster, &log).await, [HEALTHY]);
    }

    /// H29: a restart costs a term, but no server is removed for it.
    #[tokio::test(start_paused = true)]
    async fn restarted_servers_that_answer_are_healthy() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        let layout = cluster.layout();
        cluster.restart_unit("u-00");
        cluster.restart_sequencer("q-0");

        assert_eq!(on_unit(&cluster, &log).await, [HEALTHY]);
        for (sequencer, expected) in [
            (&layout.sequencer, [HEALTHY]),
            (&layout.standbys[0], [HEALTHY]),
        ] {
            let results =
                probe_suspect(&log, &layout, sequencer, ServerKind::Sequencer, |_| false).await;
            assert_eq!(results, expected);
        }
    }
}
