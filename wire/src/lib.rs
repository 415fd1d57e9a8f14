//! Data types and messages of Milonga, and their encoding.
//!
//! No I/O, runtime or clock: plain data, a total codec, and the pure rules that all parts must
//! agree on (the chain that holds a position, the role table, the proof of a decided layout).
//! Decisions about state live in the services and the client.
//!
//! - W1 Decoding is total: any bytes give a value or a [`DecodeError`], in bounded memory.
//! - W2 A layout maps every position to exactly one chain ([`Layout::chain_of`]).
//! - W3 Formats grow only by variants at the end of enums (`versioned.rs`,
//!   `docs/design/formats.md`); every frame starts with [`FORMAT_VERSION`].

mod access;
mod archive;
mod codec;
mod description;
mod digest;
mod ejection;
mod entry;
mod identity;
mod layout;
mod level;
pub mod limits;
mod listener;
mod machine;
mod message;
mod place;
mod position;
mod protections;
mod refusal;
mod restart;
mod role;
pub mod space;
mod spread;
mod stream;
mod stream_access;
mod testing;
mod trust;
mod versioned;
mod voucher;

pub use access::{Caller, RequiredRole, admit};
pub use archive::{
    ArchiveProgress, ArchiveSettings, ArchiveVerification, ArchiverRequest, ArchiverState,
    ArchiverStatus, BaseArchive, BaseArchiveStatus, RestoreState, UnrestoredProtection,
};
pub use codec::{
    DecodeError, FORMAT_VERSION, Payload, decode_head, encode_frame, next_frame, peek_id,
};
pub use description::{
    CaretakerStatus, ServerDescription, ServerKind, ServerState, SpaceClass, TokenRequests,
};
pub use digest::ContentDigest;
pub use ejection::{Ejection, Symptom};
pub use entry::{BatchSlice, EntryHead, PositionHolder, Session, Stamp};
pub use identity::{
    Address, ClusterId, Identity, Incarnation, InvalidName, MachineServer, ServerName, TraceId,
};
pub use layout::{
    Acceptance, Chain, ChainSpans, ClusterMode, ClusterSettings, DecidedLayout, InvalidLayout,
    Layout, LayoutOrigin, Rank, Segment, ServerEntry, TermCause, WriteMode,
};
pub use level::FeatureLevel;
pub use listener::{
    DEFAULT_LISTENER, FrontendCondition, FrontendDescription, FrontendReport, Listener,
    ListenerProfile, ListenerSecurity,
};
pub use machine::{MachineEntry, MachineState, MachineTable, UsedToken};
pub use message::archive::{ArchiveAnswer, ArchiveQuery, RecordsQuery};
pub use message::layout::{
    Divergence, Findings, HealthReport, LayoutReply, LayoutRequest, ProposalPromise, TermProgress,
    UnitProgress,
};
pub use message::machine::{
    JoinGrant, JoinRequest, MachineDescription, MachineReply, MachineRequest, MachineSpace,
    SecretText,
};
pub use message::sequencer::{
    BootstrapPage, SequencerReply, SequencerRequest, StreamTail, Token, TokenHolder,
};
pub use message::subscription::{
    AnswerTiming, MovesRequest, RecentPositions, StreamMoves, SubscriptionChange, SubscriptionId,
};
pub use message::unit::{
    ConfirmedEnd, FillOutcome, FillRequest, HeldKind, ReadAnswer, SealReply, UnitReply,
    UnitRequest, WriteKind, WriteOutcome,
};
pub use message::{
    Reply, ReplyHead, Request, RequestHead, RequestTarget, TraceableRequest, TracedRequest,
};
pub use place::Place;
pub use position::{Position, Span, Stripes, Term};
pub use protections::Protections;
pub use refusal::{Refusal, truncate};
pub use restart::{Boot, RestartTrust};
pub use role::Role;
pub use spread::Spread;
pub use stream::{
    Backpointers, StreamAccess, StreamFamily, StreamId, StreamLink, StreamTrim, StreamUsage,
};
pub use stream_access::{COMMON_STREAMS, USERS_STREAM};
pub use testing::Frame;
pub use trust::{
    AuthorityEntry, HeldCertificate, IssuedCertificate, KeptCertificate, KeyDigest, PinnedKey,
    Revocation, TrustChangeError, TrustRecord,
};
pub use versioned::UnreadableFormat;
pub use voucher::{VouchedStep, VouchedWrite, Voucher, VoucherKey};
