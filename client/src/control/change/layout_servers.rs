//! Changes of the layout servers, which decide all later terms.
//!
//! ```text
//! client ── learn 0, 1 … t ───────▶ new servers      the history; blank ones cannot vote yet
//! client ── prepare, propose t+1 ─▶ present servers  decided; the layout names the new servers
//! client ── learn t+1 ────────────▶ new servers      a majority holds it, and can decide t+2
//! ```
//! The proposer may die anywhere. Before the decision nothing has changed. After it, any client
//! that reads the present servers finds an accepted or decided layout, finishes it, and so passes
//! it to the new ones. Former layout servers answer with the layout that names their successors for
//! as long as they run.
//!
//! Sources: Lamport, *Paxos Made Simple*, "Implementing a State Machine" (the state after command i
//! decides which servers vote on i + α; here α is 1).

use std::pin::pin;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    DecidedLayout, Layout, LayoutReply, LayoutRequest, Refusal, ServerEntry, ServerKind, Term,
};
use tokio::sync::mpsc;

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::history::NewestAnswer;
use crate::control::change::error::ChangeError;
use crate::control::health::describe::within_short_timeout;
use crate::log::Log;

/// Brings the layout servers of `decided` up to date; until then they cannot confirm the term
/// (H20).
///
/// # Errors
/// [`ChangeError::NotHeld`] unless a majority of them holds it.
pub(crate) async fn catch_up_listed(log: &Log, decided: &DecidedLayout) -> Result<(), ChangeError> {
    send_history(log, &decided.layout.layout_servers, decided).await
}

/// Sends the layout servers that lag behind the newest layout what they lack; until then they do
/// not vote.
///
/// # Errors
/// [`ChangeError::NotHeld`] unless a majority of them holds the newest layout then.
pub(crate) fn catch_up(log: &Log) -> BoxFuture<'_, Result<(), ChangeError>> {
    Box::pin(async move {
        let known = log.shared.layouts.read().await?;
        catch_up_listed(log, &known.decided).await
    })
}

/// A reason to ask all layout servers for the newest layout, and not only a majority.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LayoutDoubt {
    /// No unit or sequencer has kept running, so any machine may have older disks. All must answer.
    FullRestart,
    /// A unit or the sequencer is in a later term. A seal follows the promises of a majority, so
    /// all must answer unless one remembers a promise.
    ServerAhead,
    /// An admin goes on with those that answer.
    RiskAccepted,
}

/// Looks for layouts after `old` at every layout server (6.2b). A majority may not know them, if
/// one of its servers came back with an older directory.
///
/// # Errors
/// [`ChangeError::LayoutsForgotten`] if only a silent layout server can end the doubt.
pub(crate) async fn find_forgotten_layouts(
    log: &Log,
    old: &Layout,
    doubt: LayoutDoubt,
    mut is_promised: bool,
) -> Result<(), ChangeError> {
    let answers = join_all(old.layout_servers.iter().map(|server| async move {
        let newest = pin!(NewestAnswer::fetch(&log.calls, &server.address));
        within_short_timeout(log, server, ServerKind::Layout, newest).await
    }));

    let mut silent = vec![];
    for (server, answer) in old.layout_servers.iter().zip(answers.await) {
        let Some(Ok(answer)) = answer else {
            silent.push(server.name.to_string());
            continue;
        };
        let Some(answer) = answer.filter(|answer| answer.term() >= old.term) else {
            continue;
        };

        match answer.continues(&log.calls, old).await {
            Some(true) => {
                is_promised |= answer.term() == old.term && answer.progress.promised.is_some();
                log.shared.layouts.adopt(answer.decided);
            }
            Some(false) => {}
            None => silent.push(server.name.to_string()),
        }
    }

    let is_explained = match doubt {
        LayoutDoubt::FullRestart => false,
        LayoutDoubt::ServerAhead => is_promised,
        LayoutDoubt::RiskAccepted => true,
    };
    if is_explained || silent.is_empty() || log.is_newer_than(old.term) {
        return Ok(());
    }
    Err(ChangeError::LayoutsForgotten(silent))
}

/// Sends `servers` all layouts up to `decided`. Returns as soon as a majority holds it; the others
/// catch up in the background.
///
/// # Errors
/// [`ChangeError::NotHeld`] unless a majority of them holds it.
pub(crate) async fn send_history(
    log: &Log,
    servers: &[ServerEntry],
    decided: &DecidedLayout,
) -> Result<(), ChangeError> {
    let (sender, mut results) = mpsc::unbounded_channel();
    for server in servers {
        let server = server.clone();
        let decided = decided.clone();
        let sender = sender.clone();
        log.background(|log| async move {
            // The receiver is closed once a majority was enough.
            let _ = sender.send(catch_up_server(&log, &server, &decided).await);
        });
    }
    drop(sender);

    let needed = servers.len() / 2 + 1;
    let mut got = 0;
    let mut why = vec![];
    while let Some(result) = results.recv().await {
        match result {
            Ok(()) => got += 1,
            Err(failure) => why.push(failure),
        }
        if got >= needed {
            return Ok(());
        }
    }
    Err(ChangeError::NotHeld { got, needed, why })
}

/// Checks that `server` holds `decided`, and sends it that if it lags behind (HISTORY-1).
pub(crate) async fn check_history(
    log: &Log,
    server: &ServerEntry,
    decided: &DecidedLayout,
) -> Result<(), ServerFailure> {
    let refused =
        |why: &str| ServerFailure::Refused(server.name.to_string(), Refusal::declined(why));
    let ask = || {
        log.calls
            .layout(server, decided.layout.term, LayoutRequest::At)
    };

    let mut reply = ask().await?;
    if matches!(reply, LayoutReply::At { decided: None }) {
        catch_up_server(log, server, decided)
            .await
            .map_err(|why| refused(&why))?;
        reply = ask().await?;
    }

    match reply {
        LayoutReply::At {
            decided: Some(held),
        } if held.layout == decided.layout => Ok(()),
        _ => Err(refused("it has another history")),
    }
}

async fn catch_up_server(
    log: &Log,
    server: &ServerEntry,
    decided: &DecidedLayout,
) -> Result<(), String> {
    let term = decided.layout.term;
    let before = newest_term(log, server, term).await?;
    if before >= Some(term) {
        return Ok(());
    }

    send_layouts(log, server, before, decided).await;
    let known = newest_term(log, server, term).await?;
    if known >= Some(term) {
        return Ok(());
    }
    let upto = known.map_or("no layout".to_owned(), |known| {
        format!("layouts up to {known}")
    });
    Err(format!("{} holds {upto}, not {term}", server.name))
}

/// The newest decided term that `server` knows.
async fn newest_term(log: &Log, server: &ServerEntry, term: Term) -> Result<Option<Term>, String> {
    match log.calls.layout(server, term, LayoutRequest::Newest).await {
        Ok(LayoutReply::Newest { decided, .. }) => Ok(decided.map(|decided| decided.layout.term)),
        Ok(_) => Err(unexpected(&server.name).to_string()),
        Err(failure) => Err(failure.to_string()),
    }
}

/// Sends a layout server the decided layouts that it lacks, up to `upto`.
pub(crate) async fn send_layouts(
    log: &Log,
    server: &ServerEntry,
    newest: Option<Term>,
    upto: &DecidedLayout,
) {
    // Its newest term comes first: a server with another layout there refuses, and gets no more.
    let mut term = newest.unwrap_or(Term::GENESIS);
    while term < upto.layout.term {
        let Ok(Some(decided)) = log.shared.layouts.decided_at(term).await else {
            return;
        };
        let learn = LayoutRequest::Learn {
            decided: Box::new(decided),
        };
        if log.calls.layout(server, term, learn).await.is_err() {
            return;
        }
        term = term.next();
    }

    let learn = LayoutRequest::Learn {
        decided: Box::new(upto.clone()),
    };
    let _ = log.calls.layout(server, upto.layout.term, learn).await;
}
