//! The commands that take trust back: revocations, and replacements of the authority.
//!
//! Each changes the trust record in one term, and then waits until the machines apply it. The
//! machines carry a replacement out by themselves, so it goes on if the command is interrupted.

mod issued;
mod survey;

use std::path::Path;
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::trust::change_trust;
use milonga_host::certificates::{
    Certificate, CertificateSubject, first_certificate, key_of, moment_text, revocation_of,
};
use milonga_node::status::describe_overflow;
use milonga_wire::{Layout, Revocation, Role, ServerName, TrustRecord};

pub(super) use self::issued::{MachineClients, RevokedCertificates};
use self::survey::{POLL_PAUSE, await_record, await_replacement, collect_confirmed_pins};
use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{counted, notice, printed};

/// The least time for which a command waits for the next step of the machines. A step is a change
/// of the layout, which busy machines may have to attempt several times.
const STEP_TIME_MIN: Duration = Duration::from_secs(30);

fn connect_as_admin(context: &CommandContext) -> Outcome<Log> {
    let log = context.cluster.connect_passive(None)?;
    let role = log.caller().role;
    if role != Role::Admin {
        return Err(Failure::failed(format!(
            "a {role} certificate may not take trust back; use one of role admin"
        )));
    }
    Ok(log)
}

fn read_text(file: &Path) -> Outcome<String> {
    milonga_host::fs::read_text(file).map_err(|why| Failure::file(file, why))
}

/// Revokes the first certificate in `pem`.
pub(super) async fn revoke(context: &CommandContext, pem: &str) -> Outcome {
    let log = connect_as_admin(context)?;
    let der = first_certificate(pem)?;
    let subject = Certificate::from_der(&der).map(|it| it.subject);
    if let Ok(CertificateSubject::Authority(_)) = subject {
        return Err(Failure::usage(
            "this is the certificate of an authority, which cannot be revoked; machines replace theirs with `milonga certs replace`, \
             and any other is replaced with `milonga certs rotate begin`",
        ));
    }

    let mut revocation = revocation_of(&der)?;
    if let Ok(CertificateSubject::Member(it)) = subject {
        if it.cluster != log.caller().cluster {
            return Err(Failure::conflict(format!(
                "it belongs to cluster {}; use the cluster file of that one",
                it.cluster
            )));
        }
        revocation.holder = format!("{} {}", it.role, it.name);
    }

    check_not_own(context, std::slice::from_ref(&revocation))?;

    let why = format!("{} is revoked", revocation.holder);
    let decided = change_trust(&log, &why, &|record, _| record.revoke(revocation.clone())).await?;
    await_record(&log, &decided.layout, step_time(&log)).await?;

    let (holder, key) = (&revocation.holder, revocation.key.to_string());
    context.output.one(&printed! { holder, key }, || why)
}

fn check_not_own(context: &CommandContext, revocations: &[Revocation]) -> Outcome {
    let own = read_text(&context.cluster.config()?.cert)?;
    let own = key_of(&first_certificate(&own)?);
    if revocations.iter().any(|one| Some(one.key) == own) {
        return Err(Failure::conflict(
            "this command uses that certificate itself; run it with the cluster file of another admin",
        ));
    }
    Ok(())
}

/// `milonga certs replace`.
pub(super) async fn replace(context: &CommandContext, now: bool) -> Outcome {
    let log = connect_as_admin(context)?;
    await_first_report(&log).await?;

    let why = "the authority is to be replaced";
    let edit = |record: &mut TrustRecord, _: &Layout| {
        // Clients were told to take certificates of this authority, and the next would have no room
        // for them either. Otherwise a further one is needed: the maker of this one may have died.
        if now && describe_overflow(record).is_some() {
            return Ok(());
        }
        record.request_replacement()
    };
    let decided = change_trust(&log, why, &edit).await?;
    await_replacement(&log, &decided.layout, step_time(&log), now).await?;

    context.output.one(&printed! { done: true }, || {
        let exception = if now {
            ", except those of a machine that is down, until it returns, and any beyond the cluster's limit"
        } else {
            ""
        };
        format!(
            "the authority was replaced; the certificates that the machines have issued stay valid{exception}\n\
             To end those, too: give each client the new ca.pem and a new certificate, then run `milonga certs drop-former`."
        )
    })
}

/// Gives the machines time to report their keys, as they do just after their first start.
async fn await_first_report(log: &Log) -> Outcome {
    let clock = &log.host().clock;
    let began = clock.now();
    loop {
        let layout = &log.newest_layout().await?.layout;
        let is_expected = layout.has_machines() && layout.trust.pins.is_empty();
        if !is_expected || clock.now().since(began) >= step_time(log) {
            return Ok(());
        }
        clock.sleep(POLL_PAUSE).await;
    }
}

/// `milonga certs drop-former`.
pub(super) async fn drop_former(context: &CommandContext) -> Outcome {
    let log = connect_as_admin(context)?;
    let newest = log.newest_layout().await?;
    let confirmed = collect_confirmed_pins(&log, &newest.layout, step_time(&log)).await;

    let edit = |record: &mut TrustRecord, layout: &Layout| {
        record.drop_former(&layout.machines, &confirmed)
    };
    let decided = change_trust(&log, "the former authorities are dropped", &edit).await?;
    let Some(current) = decided.layout.trust.current() else {
        return Err(Failure::conflict(
            "the cluster has no former authority; `milonga certs replace` makes a new one",
        ));
    };
    await_record(&log, &decided.layout, step_time(&log)).await?;

    let authority = current.key.to_string();
    context.output.one(&printed! { authority }, || {
        "only the current authority is trusted; give each client ca.pem once more, which now has no former one".to_owned()
    })
}

/// `milonga certs list`.
pub(super) async fn list(context: &CommandContext) -> Outcome {
    let log = context.cluster.connect_passive(None)?;
    let newest = log.newest_layout().await?;
    let record = &newest.layout.trust;
    let now = (log.host().clock.wall_ms() / 1_000).cast_signed();

    let mut rows = vec![];
    for (age, authority) in record.authorities.iter().rev().enumerate() {
        let state = match (age, record.is_retired(authority.key)) {
            (0, _) => "current",
            (_, false) => "retiring",
            (_, true) => "retired",
        };
        let not_after = Certificate::from_der(&authority.certificate)?.not_after;
        let kept = (age > 0).then_some(authority.kept.len());
        rows.push((
            state,
            "authority".to_owned(),
            authority.key,
            not_after,
            kept,
            None,
        ));
    }
    for revoked in record.revoked.iter().filter(|one| one.not_after >= now) {
        let Revocation {
            key,
            holder,
            not_after,
        } = revoked.clone();
        rows.push(("revoked", holder, key, not_after, None, None));
    }
    for issued in record.issued.iter().filter(|one| one.held.not_after >= now) {
        let Revocation {
            key,
            holder,
            not_after,
        } = issued.revocation();
        rows.push(("issued", holder, key, not_after, None, Some(&issued.by)));
    }

    let rows: Vec<_> = rows
        .into_iter()
        .map(|(state, holder, key, not_after, kept, issued_on)| {
            printed! { state, holder, key: key.to_string(), not_after: moment_text(not_after), kept, issued_on }
        })
        .collect();
    let head = ["STATE", "HOLDER", "KEY", "EXPIRES", "KEEPS", "ISSUED ON"];
    context.output.list(&rows, &head, |row| {
        vec![
            row.state.to_owned(),
            row.holder.clone(),
            row.key.clone(),
            row.not_after.clone(),
            row.kept
                .map_or("-".to_owned(), |count| counted(count, "certificate")),
            row.issued_on.map_or("-".to_owned(), ToString::to_string),
        ]
    })
}

/// Takes the access of the machine `name`, which is removed, or dead and being removed. Returns
/// once the other machines refuse its files, or after a warning if they cannot.
pub(super) async fn end_access(log: &Log, name: &ServerName) -> Outcome {
    // The removal may have ended the command's own access.
    let mut newest = log.layout().await?;
    if newest.layout.trust.pins.is_empty() {
        notice(format_args!(
            "warning: the directory of {name} still gives access to the cluster; run \
             `milonga certs replace`, or `milonga certs revoke` if its certificate is from outside"
        ));
        return Ok(());
    }

    if newest.layout.machines.members().any(|it| it.name == *name) {
        let edit = |record: &mut TrustRecord, layout: &Layout| {
            let units: Vec<_> = layout.units.iter().map(|unit| &unit.name).collect();
            record.lock_out(name, &layout.machines, &units);
            Ok(())
        };
        newest = change_trust(log, &format!("{name} is locked out"), &edit).await?;
    }

    let layout = &newest.layout;
    if layout.machines.members().any(|it| it.name == *name)
        && !layout.trust.locked_out.contains(name)
    {
        warn_of_access(name);
        return Ok(());
    }
    let replaced = await_replacement(log, layout, step_time(log), false).await;
    replaced.map_err(|it| it.about(format!("the directory of {name} may still give access")))
}

/// Warns that the machine `name`, whose removal has begun, can still use the cluster.
pub(super) fn warn_of_access(name: &ServerName) {
    notice(format_args!(
        "warning: {name} keeps its access until its removal has finished; `milonga node remove {name}` waits for that"
    ));
}

fn step_time(log: &Log) -> Duration {
    log.options().deadline.max(STEP_TIME_MIN)
}
