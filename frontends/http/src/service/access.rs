//! The streams and cursors that the client of one request may use.
//!
//! Grants have names, and records have ids. So a user reaches an id only if its name is in the
//! request, or is registered.
//!
//! - AUTH-33 A record is sent only to a client that may read all its streams.
//! - AUTH-34 A grant on streams reaches no stream of a named object, and none of Milonga's own.
//!   A grant on groups changes no cursor of the cluster, of a mirror or of a change feed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use milonga_client::Entry;
use milonga_frontend_server::entries::streams_of;
use milonga_frontend_server::login::{Principal, Rights};
use milonga_objects::cursors::is_managed_cursor;
use milonga_objects::users::{
    Operation, ROOT, Resource, ResourceKind, StreamOwners, is_reserved_stream_name,
};
use milonga_wire::StreamId;

use super::context::LogApi;
use crate::protocol::error::ApiError;

/// Records and cursors without a stream need a right to all.
pub(super) const ALL_STREAMS: Resource<'static> = Resource::Range(ResourceKind::Stream, &[], None);
/// Streams without a name that one follower remembers.
const UNNAMED_MAX: usize = 4_096;

/// The rights of a request's client, with the facts about streams that they need.
#[derive(Clone)]
pub(super) struct ClientAccess {
    pub(super) api: LogApi,
    rights: Rights,
    /// True if `rights` have all changes from before the request.
    is_current: bool,
    /// The streams of objects; `None` until a grant on streams is needed.
    reserved: Option<Arc<StreamOwners>>,
    /// The names in the request.
    given: BTreeMap<StreamId, String>,
    /// Streams whose names were looked for after one of their records was read.
    looked_up: BTreeSet<StreamId>,
}

impl FromRequestParts<LogApi> for ClientAccess {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &LogApi) -> Result<Self, ApiError> {
        parts.extensions.remove().ok_or(ApiError::LoginRequired)
    }
}

impl ClientAccess {
    pub(super) fn new(api: LogApi, rights: Rights) -> Self {
        Self {
            api,
            rights,
            is_current: false,
            reserved: None,
            given: BTreeMap::new(),
            looked_up: BTreeSet::new(),
        }
    }

    pub(super) fn rights(&self) -> &Rights {
        &self.rights
    }

    /// Denies `operation` on `resource` unless `allows` holds. Before that it reads the newest
    /// grants.
    pub(super) async fn require(
        &mut self,
        operation: Operation,
        resource: Resource<'_>,
        allows: impl Fn(&Self) -> bool,
    ) -> Result<(), ApiError> {
        if self.holds(allows).await? {
            return Ok(());
        }
        self.rights.deny(operation, resource);
        Err(self.refusal())
    }

    /// Requires a right to each stream in `texts`, which are names or ids. None stands for all.
    pub(super) async fn require_streams(
        &mut self,
        operation: Operation,
        texts: &[String],
    ) -> Result<(), ApiError> {
        let streams = self.look_up_given(texts).await?;
        self.require_record(operation, &streams).await
    }

    /// Checks again, after a wait, that the client may append to `streams`.
    pub(super) async fn confirm_append(&mut self, streams: &[StreamId]) -> Result<(), ApiError> {
        self.rights = self.api.logins.rights(self.rights.client()).await?;
        self.require_record(Operation::Write, streams).await
    }

    /// True if the bytes of `streams` count for the client's user. Those of an id count only if its
    /// name is registered or in a grant, or the user may write all streams.
    pub(super) fn are_countable(&self, streams: &[StreamId]) -> bool {
        let mut unnamed = streams
            .iter()
            .filter(|it| !self.api.names.has(**it))
            .peekable();
        if unnamed.peek().is_none() || self.rights.allows(Operation::Write, ALL_STREAMS) {
            return true;
        }

        let mut granted = StreamOwners::default();
        granted.add_granted_names(self.rights.policy(), self.rights.user().unwrap_or_default());
        unnamed.all(|it| !granted.lacks_name(*it))
    }

    /// Requires the right to a cursor. For a user that is a group. The stream that it keeps must be
    /// readable; `named` may be its name. Returns false if the user would create the cursor.
    pub(super) async fn require_cursor(
        &mut self,
        operation: Operation,
        name: &str,
        named: Option<&String>,
    ) -> Result<bool, ApiError> {
        // The body of a move has arrived meanwhile.
        self.rights = self.api.logins.rights(self.rights.client()).await?;
        let group = Resource::named(ResourceKind::Group, name);
        if operation != Operation::Describe && is_managed_cursor(name) {
            self.require(operation, group, |it| !is_bound_by_grants(&it.rights))
                .await?;
        }

        let cursors = self.api.cursors.stream();
        if matches!(self.rights.client().principal, Principal::User(_)) {
            self.require(operation, group, |it| it.rights.allows(operation, group))
                .await?;
        } else if operation != Operation::Describe {
            self.require(operation, group, |it| it.may_append(cursors))
                .await?;
            return Ok(true);
        } else if self.allows(&self.rights, Operation::Read, cursors) {
            return Ok(true);
        }

        let found = self
            .api
            .cursors
            .read(|all| all.get(name).map(|_| all.stream_of(name)))
            .await?;
        let Some(kept) = found else {
            return Ok(false);
        };

        let named = named.filter(|it| Some(StreamId::of_text(it)) == kept);
        let text = named.cloned().or_else(|| kept.map(|it| it.to_string()));
        let streams = self.look_up_given(text.as_slice()).await?;
        // A consumer may start before its producer has registered the name.
        let is_early = operation == Operation::Describe
            && self.rights.is_admitted()
            && kept.is_some_and(|it| self.is_unnamed(it));
        if !is_early {
            self.require_record(Operation::Read, &streams).await?;
        }
        Ok(true)
    }

    pub(super) fn may_append(&self, stream: StreamId) -> bool {
        self.allows(&self.rights, Operation::Write, stream)
    }

    /// True for a stream that has no registered name, and belongs to no object.
    fn is_unnamed(&self, stream: StreamId) -> bool {
        !self.api.names.has(stream)
            && self
                .reserved
                .as_ref()
                .is_some_and(|it| !it.is_reserved(stream))
    }

    /// Drops the entries that the client may not read now (AUTH-33). `asked` is the stream of the
    /// request.
    pub(super) async fn retain_readable(
        &mut self,
        entries: &mut Vec<Entry>,
        asked: Option<StreamId>,
    ) -> Result<(), ApiError> {
        self.rights = self.api.logins.rights(self.rights.client()).await?;
        if is_bound_by_grants(&self.rights) {
            let streams = entries.iter().flat_map(streams_of).collect();
            self.look_up(streams).await?;
            self.holds(|it| entries.iter().all(|entry| it.may_read(entry)))
                .await?;
        }

        // An empty answer would move the client past records that it may read again later.
        if !self.may_follow(&self.rights, asked) {
            self.deny_stream(&self.rights, Operation::Read, asked);
            return Err(self.refusal());
        }
        entries.retain(|entry| self.may_read(entry));
        Ok(())
    }

    /// Drops the streams of which the client may not know.
    pub(super) async fn retain_visible(
        &mut self,
        names: &mut BTreeMap<StreamId, String>,
    ) -> Result<(), ApiError> {
        self.look_up(names.keys().copied().collect()).await?;
        names.retain(|stream, _| self.allows(&self.rights, Operation::Describe, *stream));
        Ok(())
    }

    /// Waits until the client may no longer follow `stream`, or any stream at all.
    pub(super) async fn until_revoked(self, stream: Option<StreamId>) {
        self.api
            .logins
            .until_revoked(self.rights.client(), |rights| {
                let may_follow = self.may_follow(rights, stream);
                if !may_follow {
                    self.deny_stream(rights, Operation::Read, stream);
                }
                may_follow
            })
            .await;
    }

    /// Requires the right to a record of `streams`.
    async fn require_record(
        &mut self,
        operation: Operation,
        streams: &[StreamId],
    ) -> Result<(), ApiError> {
        let allows = |it: &Self| it.allows_record(operation, streams.iter().copied());
        if self.holds(allows).await? {
            return Ok(());
        }

        let is_denied = |it: &StreamId| !self.allows(&self.rights, operation, *it);
        self.deny_stream(
            &self.rights,
            operation,
            streams.iter().copied().find(is_denied),
        );
        Err(self.refusal())
    }

    /// Audits the denial of a stream, by its name if that is known, or else of all.
    fn deny_stream(&self, rights: &Rights, operation: Operation, stream: Option<StreamId>) {
        let Some(stream) = stream else {
            return rights.deny(operation, ALL_STREAMS);
        };
        let name = self.given.get(&stream).cloned();
        let name = name.or_else(|| self.api.names.name_of(stream));
        let text = name.unwrap_or_else(|| stream.to_string());
        rights.deny(operation, Resource::named(ResourceKind::Stream, &text));
    }

    /// Returns the streams for `texts`, which are names or ids, and learns the facts about them.
    async fn look_up_given(&mut self, texts: &[String]) -> Result<Vec<StreamId>, ApiError> {
        let streams: Vec<_> = texts.iter().map(|it| StreamId::of_text(it)).collect();
        if streams.is_empty() {
            return Ok(streams);
        }
        for (stream, text) in streams.iter().zip(texts) {
            if *stream == StreamId::of_name(text) {
                self.given.insert(*stream, text.clone());
            }
        }

        self.look_up(streams.clone()).await?;
        // The first record of a stream may bring its name.
        self.looked_up.clear();
        Ok(streams)
    }

    async fn holds(&mut self, allows: impl Fn(&Self) -> bool) -> Result<bool, ApiError> {
        if allows(self) {
            return Ok(true);
        }
        if !std::mem::replace(&mut self.is_current, true) {
            self.rights = self.api.logins.current_rights(self.rights.client()).await?;
        }
        Ok(allows(self))
    }

    /// Learns which of `streams` belong to objects, and the names of the others.
    async fn look_up(&mut self, mut streams: Vec<StreamId>) -> Result<(), ApiError> {
        if !is_bound_by_grants(&self.rights) {
            return Ok(());
        }

        let api = &self.api;
        let mut reserved = api.objects.recent().await?;
        streams.retain(|it| {
            !api.names.has(*it) && !reserved.is_reserved(*it) && !self.looked_up.contains(it)
        });
        if !streams.is_empty() {
            if streams.iter().any(|it| !self.given.contains_key(it)) {
                api.names.refresh().await?;
            }
            reserved = api.objects.current().await?;
            if self.looked_up.len() >= UNNAMED_MAX {
                self.looked_up.clear();
            }
            self.looked_up.extend(streams);
        }
        self.reserved = Some(reserved);
        Ok(())
    }

    fn may_follow(&self, rights: &Rights, stream: Option<StreamId>) -> bool {
        match stream {
            Some(stream) => self.allows(rights, Operation::Read, stream),
            None => allows_some_stream(rights, Operation::Read),
        }
    }

    fn may_read(&self, entry: &Entry) -> bool {
        self.allows_record(Operation::Read, streams_of(entry))
    }

    fn allows_record(&self, operation: Operation, streams: impl Iterator<Item = StreamId>) -> bool {
        let mut streams = streams.peekable();
        if streams.peek().is_none() {
            return self.rights.allows(operation, ALL_STREAMS);
        }
        streams.all(|it| self.allows(&self.rights, operation, it))
    }

    fn allows(&self, rights: &Rights, operation: Operation, stream: StreamId) -> bool {
        let allows_text =
            |text: &str| rights.allows(operation, Resource::named(ResourceKind::Stream, text));
        if stream.is_secret() {
            return false;
        }
        if !is_bound_by_grants(rights) {
            return rights.allows(operation, ALL_STREAMS) || allows_text(&stream.to_string());
        }
        let registered = self.api.names.name_of(stream);
        let name = registered.as_ref().or(self.given.get(&stream));
        self.reserved
            .as_ref()
            .is_some_and(|it| !it.is_reserved(stream))
            && name.is_some_and(|it| !is_reserved_stream_name(it) && allows_text(it))
    }

    fn refusal(&self) -> ApiError {
        match &self.rights.client().principal {
            Principal::Member(caller) => ApiError::CertificateDenied(caller.name.clone()),
            Principal::Anonymous | Principal::User(_) if self.rights.is_admitted() => {
                ApiError::Denied
            }
            Principal::Anonymous | Principal::User(_) => ApiError::LoginRequired,
        }
    }
}

/// True if the client may do that to at least one stream.
pub(super) fn allows_some_stream(rights: &Rights, operation: Operation) -> bool {
    let kind = ResourceKind::Stream;
    let own = match &rights.client().principal {
        Principal::Member(caller) => caller.streams.first(),
        Principal::Anonymous | Principal::User(_) => None,
    };
    rights.allows(
        operation,
        own.map_or(Resource::Any(kind), |it| Resource::named(kind, it)),
    )
}

/// True for users without the role `root`.
fn is_bound_by_grants(rights: &Rights) -> bool {
    let principal = &rights.client().principal;
    let user = || rights.policy().users().get(principal.name()?);
    matches!(principal, Principal::User(_)) && !user().is_some_and(|it| it.roles.contains(ROOT))
}
