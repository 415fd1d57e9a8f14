//! Encodings of the structs that may gain fields: settings, layouts and descriptions (W3).
//!
//! Postcard stores no names of fields, so each of these structs is encoded as an enum with one
//! variant for each list of fields that it has had. The rest of the code knows only the present
//! struct. A new field does not compile until the lists here account for it;
//! `docs/design/formats.md` has the steps.

use std::sync::Arc;
use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    ArchiveSettings, CaretakerStatus, ClusterId, ClusterMode, ClusterSettings, ContentDigest,
    Ejection, FeatureLevel, Identity, Incarnation, IssuedCertificate, Layout, LayoutOrigin,
    MachineTable, Position, RestartTrust, RestoreState, Segment, ServerDescription, ServerEntry,
    ServerKind, ServerName, ServerState, SpaceClass, Span, Spread, Term, TokenRequests,
    TrustRecord, UnrestoredProtection,
};

/// A directory in a format that this program does not read. It is not damaged, and must be left as
/// it is.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "the directory has format {found}, and this program reads format {known}; nothing was changed; \
     use the program that wrote it, or another directory"
)]
pub struct UnreadableFormat {
    /// The format of the directory.
    pub found: u32,
    /// The format that this program reads and writes.
    pub known: u32,
}

/// Encodes a struct as its versioned enum, through their conversions.
macro_rules! encode_as {
    ($plain:ty, $versioned:ty) => {
        impl Serialize for $plain {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                <$versioned>::from(self.clone()).serialize(to)
            }
        }

        impl<'de> Deserialize<'de> for $plain {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                <$versioned>::deserialize(from).map(Self::from)
            }
        }
    };
}

encode_as!(ClusterSettings, VersionedSettings);
encode_as!(Layout, VersionedLayout);
encode_as!(ServerDescription, VersionedDescription);

/// The settings of a cluster, as encoded.
#[derive(Serialize, Deserialize)]
enum VersionedSettings {
    V1(#[serde(with = "SettingsV1")] ClusterSettings),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ClusterSettings")]
struct SettingsV1 {
    replicas: u16,
    min_replicas: Option<u16>,
    trust_restarted: RestartTrust,
    spread: Spread,
    mode: ClusterMode,
    rebuild_after_seconds: u32,
}

impl From<ClusterSettings> for VersionedSettings {
    fn from(settings: ClusterSettings) -> Self {
        Self::V1(settings)
    }
}

impl From<VersionedSettings> for ClusterSettings {
    fn from(versioned: VersionedSettings) -> Self {
        match versioned {
            VersionedSettings::V1(settings) => settings,
        }
    }
}

/// A layout, as encoded.
#[derive(Serialize, Deserialize)]
enum VersionedLayout {
    V1(#[serde(with = "LayoutV1")] Layout),
    V2(LayoutV2),
    /// Written only if one of the additions is not empty.
    V3(LayoutV2, LayoutAdditions),
}

#[derive(Serialize, Deserialize)]
struct LayoutV2 {
    #[serde(with = "LayoutV1")]
    layout: Layout,
    #[serde(deserialize_with = "decode_later_level")]
    level: FeatureLevel,
    previous: Option<ContentDigest>,
    incomplete_below: Vec<(Identity, Position)>,
    ejections: Vec<Ejection>,
    trust: Arc<TrustRecord>,
    archive: Option<ArchiveSettings>,
    restore: Box<RestoreState>,
}

/// The fields that the encodings of [`TrustRecord`] and [`RestoreState`] leave out.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct LayoutAdditions {
    issued: Vec<IssuedCertificate>,
    unrestored: Vec<UnrestoredProtection>,
    lost_by_original: Vec<Span>,
}

/// Refuses the first level. Its layouts are encoded as `V1`, so the digest and the copy on disk
/// would lack the fields of `V2`.
fn decode_later_level<'de, D: Deserializer<'de>>(from: D) -> Result<FeatureLevel, D::Error> {
    match FeatureLevel::deserialize(from)? {
        FeatureLevel::FIRST => Err(D::Error::custom("the first feature level has no `V2`")),
        level => Ok(level),
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Layout")]
struct LayoutV1 {
    cluster: ClusterId,
    term: Term,
    layout_servers: Vec<ServerEntry>,
    sequencer: ServerEntry,
    standbys: Vec<ServerEntry>,
    units: Vec<ServerEntry>,
    segments: Vec<Segment>,
    spares: Vec<ServerEntry>,
    placeholders: Vec<Identity>,
    lost: Vec<Span>,
    found_lost: Vec<Span>,
    removed: Vec<ServerEntry>,
    machines: MachineTable,
    settings: ClusterSettings,
    origin: LayoutOrigin,
    #[serde(skip)]
    level: FeatureLevel,
    #[serde(skip)]
    previous: Option<ContentDigest>,
    #[serde(skip)]
    incomplete_below: Vec<(Identity, Position)>,
    #[serde(skip)]
    ejections: Vec<Ejection>,
    #[serde(skip)]
    trust: Arc<TrustRecord>,
    #[serde(skip)]
    archive: Option<ArchiveSettings>,
    #[serde(skip)]
    restore: RestoreState,
}

impl From<Layout> for VersionedLayout {
    fn from(layout: Layout) -> Self {
        if layout.level == FeatureLevel::FIRST {
            return Self::V1(layout);
        }

        let additions = LayoutAdditions {
            issued: layout.trust.issued.clone(),
            unrestored: layout.restore.unrestored.clone(),
            lost_by_original: layout.restore.lost.clone(),
        };
        let second = LayoutV2 {
            level: layout.level,
            previous: layout.previous,
            incomplete_below: layout.incomplete_below.clone(),
            ejections: layout.ejections.clone(),
            trust: Arc::clone(&layout.trust),
            archive: layout.archive.clone(),
            restore: Box::new(layout.restore.clone()),
            layout,
        };
        if additions == LayoutAdditions::default() {
            Self::V2(second)
        } else {
            Self::V3(second, additions)
        }
    }
}

impl From<VersionedLayout> for Layout {
    fn from(versioned: VersionedLayout) -> Self {
        let second = match versioned {
            VersionedLayout::V1(layout) => return layout,
            VersionedLayout::V2(second) => second,
            VersionedLayout::V3(mut second, additions) => {
                Arc::make_mut(&mut second.trust).issued = additions.issued;
                second.restore.unrestored = additions.unrestored;
                second.restore.lost = additions.lost_by_original;
                second
            }
        };
        Self {
            level: second.level,
            previous: second.previous,
            incomplete_below: second.incomplete_below,
            ejections: second.ejections,
            trust: second.trust,
            archive: second.archive,
            restore: *second.restore,
            ..second.layout
        }
    }
}

/// The description of a server, as encoded.
#[derive(Serialize, Deserialize)]
enum VersionedDescription {
    V1(#[serde(with = "DescriptionV1")] ServerDescription),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ServerDescription")]
struct DescriptionV1 {
    kind: ServerKind,
    name: ServerName,
    identity: Identity,
    former_identity: Option<Identity>,
    incarnation: Incarnation,
    term: Term,
    blank: bool,
    end: Position,
    trimmed: Position,
    bytes: u64,
    reads: u64,
    state: ServerState,
    refused_space: Option<SpaceClass>,
    free_bytes: u64,
    version: String,
    damaged: u64,
    busy_per_mille: u32,
    clock_ms: u64,
    latest_record_ms: u64,
    wasteful_writers: Vec<ServerName>,
    token_requests: TokenRequests,
    certificate_ends_in: Option<Duration>,
    caretaker: CaretakerStatus,
}

impl From<ServerDescription> for VersionedDescription {
    fn from(description: ServerDescription) -> Self {
        Self::V1(description)
    }
}

impl From<VersionedDescription> for ServerDescription {
    fn from(versioned: VersionedDescription) -> Self {
        match versioned {
            VersionedDescription::V1(description) => description,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::tests::{layout, server};

    /// W1: such a layout changed when it was encoded again.
    #[test]
    fn a_layout_of_the_first_level_is_refused_in_a_later_encoding() {
        let is_decoded = |claimed| {
            let mut versioned = VersionedLayout::from(Layout {
                level: FeatureLevel::NEWEST,
                ..layout()
            });
            if let VersionedLayout::V2(second) = &mut versioned {
                second.level = claimed;
            }
            let bytes = postcard::to_vec(&versioned).unwrap();
            postcard::from_bytes::<Layout>(&bytes).is_ok()
        };

        assert!(is_decoded(FeatureLevel::NEWEST));
        assert!(!is_decoded(FeatureLevel::FIRST));
    }

    /// W3: a version that this program does not know is an error, never other values.
    #[test]
    fn an_encoding_begins_with_its_version_and_an_unknown_one_is_refused() {
        fn check<T: Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(
            value: T,
        ) {
            let mut bytes = postcard::to_vec(&value).unwrap();
            assert_eq!(bytes[0], 0);
            assert_eq!(postcard::from_bytes(&bytes), Ok(value));
            bytes[0] = 99;
            assert!(postcard::from_bytes::<T>(&bytes).is_err());
        }
        let unit = server(10);

        check(ClusterSettings::new(3));
        check(layout());
        check(ServerDescription::new(
            ServerKind::LogUnit,
            unit.name,
            unit.identity,
            unit.incarnation,
            7,
        ));
    }
}
