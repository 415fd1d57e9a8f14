//! `milonga cluster status`, for people and programs.
//!
//! Read-only: even a control certificate changes nothing here.

use std::time::Duration;

use indicatif::BinaryBytes;
use milonga_client::Log;
use milonga_frontend_server::registry::{FrontEndList, FrontEndRow, total_lag};
use milonga_node::status::{ClusterHealth, ClusterIssue, ClusterStatus, ServerRow};
use milonga_objects::Objects;
use serde::Serialize;

use super::context::CommandContext;
use super::upgrade::find_obstacles;
use crate::failure::{Failure, Outcome};
use crate::output::{counted, json, line, or_dash, table};

/// Default deadline for a majority of the layout servers.
const DEADLINE: Duration = Duration::from_secs(3);
/// Deadline for the list of front ends, and for the retention.
const FRONT_ENDS_DEADLINE: Duration = Duration::from_secs(1);
/// Time for the advice about a full disk. It is the way out, and many streams make it slow.
const FULL_DISK_DEADLINE: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize)]
struct PrintedStatus<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    front_ends: &'a [FrontEndRow],
}

pub(super) async fn run(context: &CommandContext, wait: bool) -> Outcome {
    let log = context.cluster.connect_passive(Some(DEADLINE))?;
    let began = log.host().clock.now();
    loop {
        let mut status = ClusterStatus::of(&log).await?;
        let waited = log.host().clock.now().since(began);
        if !wait || status.health == ClusterHealth::Ok || waited > log.options().deadline {
            let mut front_ends = vec![];
            if status.end.is_some() {
                let quick = log.with_deadline(FRONT_ENDS_DEADLINE);
                let objects = Objects::new(&quick);
                let clock = &log.host().clock;
                let mut listed = FrontEndList::new(&objects);
                // The deadline holds for each read of the log, and slow units may need many.
                let (rows, space) = tokio::join!(
                    biased;
                    clock.within(DEADLINE, listed.read()),
                    space_advice(&status, &log)
                );
                front_ends = rows.unwrap_or_default();
                status.advice.extend(space);

                let demands = front_ends.iter().flat_map(|it| &it.strictest_topic);
                if let Some((topic, copies)) = demands.max_by_key(|(_, copies)| copies) {
                    status.advice.extend(status.topic_advice(topic, *copies));
                }

                let obstacles = find_obstacles(&log, &front_ends).await?;
                status.advice.extend(status.upgrade_advice(&obstacles));
            }

            print(&status, &front_ends, context)?;
            return check_health(&status, wait);
        }
        log.host().clock.sleep(RETRY_INTERVAL).await;
    }
}

async fn space_advice(status: &ClusterStatus, log: &Log) -> Vec<ClusterIssue> {
    let (read_time, total_time) = if status.issues.iter().any(|issue| issue.code == "disk-full") {
        (log.options().deadline, FULL_DISK_DEADLINE)
    } else {
        (FRONT_ENDS_DEADLINE, DEADLINE)
    };

    let objects = Objects::new(&log.with_deadline(read_time));
    let advice = log
        .host()
        .clock
        .within(total_time, status.space_advice(&objects));
    advice.await.unwrap_or_default()
}

fn check_health(status: &ClusterStatus, waited: bool) -> Outcome {
    match (status.term, status.health) {
        (None, _) => {
            let why = status
                .issues
                .first()
                .map_or_default(|issue| format!("{} {}", issue.subject, issue.text));
            Err(Failure::unavailable(format!("no layout was read: {why}")))
        }
        (Some(_), health) if waited && health != ClusterHealth::Ok => {
            Err(Failure::unavailable(format!(
                "cluster health is {health}, expected ok; each issue in the output names its fix, and if that is to wait, try a longer --deadline"
            )))
        }
        (Some(_), ClusterHealth::Unavailable) => Err(Failure::unavailable(
            "cluster health is unavailable; each issue in the output names its fix",
        )),
        (Some(_), ClusterHealth::Ok | ClusterHealth::Degraded) => Ok(()),
    }
}

fn print(status: &ClusterStatus, front_ends: &[FrontEndRow], context: &CommandContext) -> Outcome {
    if context.output.is_json() {
        return line(&json(&PrintedStatus { status, front_ends }));
    }

    let spread = status.spread.as_ref();
    line(&format!(
        "health {}   term {}   end {}   watermark {}   trimmed {}   min-replicas {}   writes {}{}",
        status.health,
        or_dash(status.term),
        or_dash(status.end),
        or_dash(status.watermark),
        or_dash(status.trimmed),
        or_dash(status.min_replicas),
        or_dash(status.writes),
        spread.map_or(String::new(), |rule| format!("   spread {rule}"))
    ))?;
    if status.mirror {
        line("a mirror of another cluster: it takes no appends until `milonga cluster promote`")?;
    }

    line("")?;
    print_servers(status)?;
    for segment in &status.segments {
        line(&segment.to_string())?;
    }
    if !status.lost.is_empty() {
        let lost: Vec<String> = status
            .lost
            .iter()
            .map(|[start, end]| format!("{start}..{end}"))
            .collect();
        line(&format!("declared lost: {}", lost.join(", ")))?;
    }

    if let Some(archive) = &status.archive {
        line(&super::archive::summary(archive))?;
    }
    if let Some(base) = &status.base_archive {
        line(&super::archive::base_summary(base))?;
    }

    for front_end in front_ends {
        let protocol = &front_end.protocol;
        let address = &front_end.address;
        let named = front_end.listeners.iter().skip(1);
        let named: Vec<_> = named
            .map(|it| format!(", {} at {}", it.name, it.address))
            .collect();
        line(&format!(
            "front end for {protocol}: {address}{}",
            named.concat()
        ))?;
    }
    for (group, lag) in total_lag(front_ends) {
        line(&format!(
            "consumer group {group}: {lag} behind",
            lag = counted(lag, "record")
        ))?;
    }

    for removed in &status.removed {
        line(&format!(
            "\nremoved: {} {}; {}",
            removed.name, removed.text, removed.fix
        ))?;
    }
    for issue in status.issues.iter().chain(&status.advice) {
        line(&format!("\n{}: {issue}", issue.code))?;
    }
    Ok(())
}

fn print_servers(status: &ClusterStatus) -> Outcome {
    let roles = [
        ("layout", status.layout_servers.iter().collect::<Vec<_>>()),
        ("sequencer", status.sequencer.iter().collect()),
        ("standby", status.standbys.iter().collect()),
        ("log unit", status.units.iter().collect()),
        ("spare", status.spares.iter().collect()),
    ];
    let rows = roles
        .iter()
        .flat_map(|(role, rows)| rows.iter().map(move |row| server_cells(row, role)));
    line(&table(
        &[
            "ROLE", "NAME", "ADDRESS", "STATE", "TERM", "HIGHEST", "BYTES", "BUSY",
        ],
        rows,
    ))?;
    line("")
}

fn server_cells(row: &ServerRow, role: &str) -> Vec<String> {
    vec![
        role.to_owned(),
        row.name.clone(),
        row.address.clone(),
        row.state.clone(),
        or_dash(row.term),
        or_dash(row.highest),
        or_dash(row.bytes.map(BinaryBytes)),
        or_dash(row.busy_per_mille.map(|busy| format!("{} %", busy / 10))),
    ]
}
