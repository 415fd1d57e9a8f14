//! The history of a key. A keyspace has it in its state, and a map only in its stream.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use milonga_objects::inspect::{ObjectCopy, Subject};
use milonga_objects::map::{MapState, MapValue};
use milonga_wire::{Position, Span};

use super::keyspace::OpenKeyspace;
use super::store::{KeyStore, StoredVersion};
use crate::api::error::{Answer, ExploreError};
use crate::api::keys::{KeyPage, KeyQuery};
use crate::api::page::Page;
use crate::paging::{decode_cursor, encode_cursor, sizes_of, take_page};

impl OpenKeyspace<'_> {
    pub(crate) async fn key(&self, query: &KeyQuery) -> Answer<KeyPage> {
        let key = Bytes::from(match &query.key_base64 {
            Some(text) => STANDARD
                .decode(text)
                .map_err(|_| ExploreError::bad("`key_base64` is not base64"))?,
            None => query.key.clone().into_bytes(),
        });
        if !self.viewer.sees_key(&key) {
            return Err(ExploreError::Forbidden);
        }

        let newest = decode_cursor(query.cursor.as_deref())?.or(query.revision);
        let (limit, bytes_max) = sizes_of(query.limit, query.whole);
        let exists = self.read(|store| store.existing(&key).is_some()).await?;
        let (history, compacted) = self
            .history(&key, newest.unwrap_or(u64::MAX), limit)
            .await?;
        if newest.is_none() && history.items.is_empty() && history.next.is_none() {
            return Err(ExploreError::NotFound("key"));
        }

        Ok(KeyPage {
            exists,
            history: self.rows(history, bytes_max).await?,
            compacted: compacted.map(|it| it.to_string()),
        })
    }

    /// The versions up to the revision `newest`, and the revision below which there are no more.
    async fn history(
        &self,
        key: &Bytes,
        newest: u64,
        limit: usize,
    ) -> Answer<(Page<StoredVersion>, Option<u64>)> {
        if !self.is_map() {
            return self.etcd_history(key, newest, limit).await;
        }

        let (inquiry, object) = (self.inquiry, self.object);
        let span = Span::one(Position(newest.min(inquiry.horizon().0 - 1)));
        let (opened, compacted) = match inquiry.open_span(object, span, true).await {
            Err(ExploreError::Trimmed { oldest }) => {
                // The oldest snapshot may have one more version.
                (
                    inquiry
                        .open_below(object, span.end.max(Position(oldest).next()))
                        .await,
                    Some(oldest),
                )
            }
            opened => (opened, None),
        };
        let copy = opened?;

        let mut versions = observed_versions(&copy, key);
        versions.retain(|it| it.revision <= newest);
        let covered = versions
            .first()
            .map_or(u64::MAX, |it| it.revision)
            .min(copy.observed_from().0);

        let mut page = take_page(versions.into_iter().rev(), limit, |it| it.revision);
        if page.next.is_none() && compacted.is_none() && covered > object.entry.since.0 {
            page.next = Some(encode_cursor(&(covered - 1)));
        }
        Ok((page, compacted))
    }
}

/// The versions of a key that the copy of a map knows, the oldest first, and one for each position.
fn observed_versions(copy: &ObjectCopy, key: &Bytes) -> Vec<StoredVersion> {
    let subject = Subject::Key(key.clone());
    let mut versions: Vec<StoredVersion> = vec![];
    let mut add = |version: StoredVersion| {
        versions.pop_if(|last| last.revision == version.revision);
        versions.push(version);
    };

    copy.visit_observations(|position, seen| {
        for effect in seen
            .effects
            .iter()
            .flatten()
            .filter(|it| it.subject == subject)
        {
            add(StoredVersion {
                key: key.clone(),
                value: effect.value.clone().map(MapValue::Here),
                revision: position.0,
                ..StoredVersion::default()
            });
        }
    });

    if let Some(newest) = copy.read(|it: &MapState| it.existing(key)) {
        add(newest);
    }
    versions
}
