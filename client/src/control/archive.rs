//! Changes of the archive's settings in the layout, and requests to the archivers.
//!
//! For `milonga-admin` and the command line; it may change in any release.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    ArchiveSettings, ArchiverRequest, ArchiverStatus, DecidedLayout, FeatureLevel, Layout,
    LayoutReply, LayoutRequest, ServerEntry,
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
    /// The cluster's feature level has no archive. Nothing changed.
    #[error(
        "the cluster has feature level 1, at which it can keep no archive; run `milonga cluster upgrade` first"
    )]
    LevelTooLow,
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
        let backoff = log.backoff();
        loop {
            let newest = log.newest_layout().await?;
            let layout = &newest.layout;
            let next = edit(layout)?;
            if next == layout.archive {
                return Ok(newest);
            }
            if layout.level < FeatureLevel::ARCHIVE {
                return Err(ArchiveChangeError::LevelTooLow);
            }

            let change = LayoutEdit {
                archive: Some(next.clone()),
                ..LayoutEdit::default()
            };
            let error = match make_layout(log, layout.term, &change, why).await {
                Ok(decided) if decided.layout.archive == next => return Ok(decided),
                Ok(_) => ChangeError::Outranked,
                Err(error) => error,
            };
            if backoff.is_over() {
                return Err(error.into());
            }
            log.pause(RETRY_PAUSE).await;
        }
    })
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
