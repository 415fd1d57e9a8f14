//! Changes of the archive's settings in the layout, and requests to the archivers.
//!
//! For `milonga-archive` and the command line; it may change in any release.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    ArchiveAnswer, ArchiveQuery, ArchiveSettings, ArchiverRequest, ArchiverStatus, BaseArchive,
    BaseArchiveStatus, DecidedLayout, Layout, LayoutReply, LayoutRequest, RestoreState,
    ServerEntry,
};

use crate::cluster::retry::Unavailable;
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::LayoutEdit;
use crate::log::Log;

/// Pause before a change that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time after which a layout server counts as having no archiver.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The error of [`change_archive`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum ArchiveChangeError {
    /// The cluster has an archive in this other place, or with another encryption. Nothing changed.
    #[error(
        "the cluster has an archive at {} that is {}encrypted; run `milonga archive disable` first",
        .0.url,
        if .0.is_encrypted { "" } else { "not " }
    )]
    Occupied(ArchiveSettings),
    /// The layout could not be read. An earlier attempt may have had its effect; repeat it.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The term was not made in time. It may still be; repeat the request.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

/// Computes the archive of the term after the given layout.
pub type ArchiveEdit<'a> =
    &'a (dyn Fn(&Layout) -> Result<Option<ArchiveSettings>, ArchiveChangeError> + Sync);

/// Makes a term with the archive that `edit` returns, unless that changes nothing, and returns a
/// layout with its effect. `edit` may be called more than once.
///
/// # Errors
/// [`ArchiveChangeError`].
pub fn change_archive<'a>(
    log: &'a Log,
    why: &'a str,
    edit: ArchiveEdit<'a>,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ArchiveChangeError>> {
    Box::pin(async move {
        let edit = |layout: &Layout| Ok((edit(layout)?, layout.restore.clone()));
        change_fields(log, why, &edit).await
    })
}

/// Like [`change_archive`], for the state of the restore, which `edit` changes in place.
///
/// # Errors
/// [`ArchiveChangeError`].
pub fn change_restore<'a>(
    log: &'a Log,
    why: &'a str,
    edit: &'a (dyn Fn(&mut RestoreState, &Layout) + Sync),
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ArchiveChangeError>> {
    Box::pin(async move {
        let edit = |layout: &Layout| {
            let mut restore = layout.restore.clone();
            edit(&mut restore, layout);
            Ok((layout.archive.clone(), restore))
        };
        change_fields(log, why, &edit).await
    })
}

/// The fields of a layout that name archives.
type ArchiveFields = (Option<ArchiveSettings>, RestoreState);

async fn change_fields(
    log: &Log,
    why: &str,
    edit: &(dyn Fn(&Layout) -> Result<ArchiveFields, ArchiveChangeError> + Sync),
) -> Result<Arc<DecidedLayout>, ArchiveChangeError> {
    let backoff = log.backoff();
    loop {
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let (archive, restore) = edit(layout)?;
        let has_effect = |it: &Layout| it.archive == archive && it.restore == restore;
        if has_effect(layout) {
            return Ok(newest);
        }

        let change = LayoutEdit {
            archive: Some(archive.clone()),
            restore: Some(restore.clone()),
            ..LayoutEdit::default()
        };
        let error = match make_layout(log, layout.term, &change, why).await {
            Ok(decided) if has_effect(&decided.layout) => return Ok(decided),
            Ok(_) => ChangeError::Outranked,
            Err(error) => error,
        };
        if backoff.is_over() {
            return Err(error.into());
        }
        log.pause(RETRY_PAUSE).await;
    }
}

/// Sends `request` to the archiver beside `server`. Returns its status, unless that is missing, or
/// refers to other settings than those of `layout`.
pub fn ask_archiver<'a>(
    log: &'a Log,
    layout: &'a Layout,
    server: &'a ServerEntry,
    request: ArchiverRequest,
) -> BoxFuture<'a, Option<ArchiverStatus>> {
    Box::pin(async move {
        let call = log
            .calls
            .layout(server, layout.term, LayoutRequest::Archiver(request));
        match log.host().clock.within(ANSWER_TIMEOUT, call).await {
            Ok(Ok(LayoutReply::Archiver(Some(status)))) => {
                (Some(&status.settings) == layout.archive.as_ref()).then_some(*status)
            }
            Ok(_) | Err(_) => None,
        }
    })
}

/// [`ask_archiver`] for all layout servers of `layout`, in their order.
pub fn ask_archivers<'a>(
    log: &'a Log,
    layout: &'a Layout,
    request: ArchiverRequest,
) -> BoxFuture<'a, Vec<Option<ArchiverStatus>>> {
    let servers = layout.layout_servers.iter();
    Box::pin(join_all(
        servers.map(move |it| ask_archiver(log, layout, it, request)),
    ))
}

/// Asks the archivers of `layout`, in their order, about its `base` archive. One that does not
/// answer in time has `None`.
pub fn ask_about_base<'a>(
    log: &'a Log,
    layout: &'a Layout,
    base: &'a BaseArchive,
) -> BoxFuture<'a, Vec<Option<BaseArchiveStatus>>> {
    let ask = move |server| async move {
        let question = (base.identity, ArchiveQuery::BaseStatus);
        let call = log.calls.archive(server, layout.term, question);
        match log.host().clock.within(ANSWER_TIMEOUT, call).await {
            Ok(Ok((ArchiveAnswer::BaseStatus(status), _))) => Some(status),
            Ok(_) | Err(_) => None,
        }
    };
    Box::pin(join_all(layout.layout_servers.iter().map(ask)))
}
