//! Layouts: the units that hold each position in a term, and the proof that a layout was decided.
//!
//! Pure data and look-ups. Clients compute the next layout (`milonga-client`,
//! `control/change/plan.rs`); layout servers decide it (`acceptor.rs`).
//!
//! - L1 Segments are in order, none is empty, they cover every position from 0 and only the last is
//!   open.
//! - L2 No server occurs twice in a segment; names are unique in a layout.
//!
//! Source: CORFU (NSDI '12), "Mapping in CORFU" (projections).

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::{
    EJECTIONS_MAX, REMOVED_MAX, SEGMENTS_MAX, SERVERS_MAX, STRIPE_WIDTH_MAX, STRIPE_WIDTH_MIN,
    TEXT_BYTES_MAX, WINDOW_POSITIONS,
};
use crate::{
    Address, ArchiveSettings, ClusterId, ContentDigest, Ejection, FeatureLevel, Identity,
    Incarnation, InvalidName, MachineEntry, MachineTable, Position, RestartTrust, ServerName, Span,
    Spread, Stripes, Term, TrustRecord,
};

/// Server, as listed in a layout.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub struct ServerEntry {
    /// Name that its certificate must carry.
    pub name: ServerName,
    /// Address it listens at.
    pub address: Address,
    /// Identity of its directory. A sequencer has none, and derives its identity from its name
    /// ([`Identity::of_name`]).
    pub identity: Identity,
    /// Its incarnation.
    pub incarnation: Incarnation,
}

/// The way in which clients write a record to the units of its chain.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WriteMode {
    /// Clients write to one unit after another, from head to tail, and read what the tail holds.
    Chain,
    /// Clients write to all units at once, and read what all of them hold.
    Parallel,
}

impl fmt::Display for WriteMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Chain => "chain",
            Self::Parallel => "parallel",
        })
    }
}

impl FromStr for WriteMode {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        match text {
            "chain" => Ok(Self::Chain),
            "parallel" => Ok(Self::Parallel),
            _ => Err(InvalidName::new(text, "write mode", "chain or parallel")),
        }
    }
}

/// Units in write order: the first is the head, the last the tail.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Chain {
    /// Never empty.
    pub units: Vec<Identity>,
    /// True for a chain of a closed segment if none of its units answered when this layout was
    /// made. Reads name the units that must come back.
    pub unreachable: bool,
    /// The write mode: the same for all chains of a segment, and for as long as it exists.
    pub writes: WriteMode,
}

impl Chain {
    /// A chain of these units, written from head to tail.
    pub fn new(units: Vec<Identity>) -> Self {
        Self {
            units,
            unreachable: false,
            writes: WriteMode::Chain,
        }
    }

    /// True if clients write to all units at once.
    pub fn is_parallel(&self) -> bool {
        self.writes == WriteMode::Parallel
    }
}

/// A range of positions with one set of chains and one stripe width.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Segment {
    /// First position.
    pub start: Position,
    /// First position after it; none for the open segment.
    pub end: Option<Position>,
    /// Positions per stripe.
    pub stripe_width: u32,
    /// Position `p` lives on chain `(p / stripe_width) % chains.len()`.
    pub chains: Vec<Chain>,
}

impl Segment {
    /// The write mode of its chains.
    pub fn writes(&self) -> WriteMode {
        self.chains
            .first()
            .map_or(WriteMode::Chain, |chain| chain.writes)
    }

    /// True if clients write to all units of a chain at once.
    pub fn is_parallel(&self) -> bool {
        self.writes() == WriteMode::Parallel
    }

    /// The positions it covers.
    pub fn span(&self) -> Span {
        Span::new(self.start, self.end.unwrap_or(Position(u64::MAX)))
    }

    /// Index of the chain that holds `position`, if it lies in this segment.
    pub fn chain_index(&self, position: Position) -> usize {
        ((position.0 / u64::from(self.stripe_width)) % self.chains.len() as u64) as usize
    }

    /// Last position of chain `index` in this segment below `limit`.
    pub fn last_below(&self, index: usize, limit: Position) -> Option<Position> {
        let mut last = Position(limit.0.checked_sub(1)?);
        for _ in &self.chains {
            if last < self.start {
                return None;
            }
            if self.chain_index(last) == index {
                return Some(last);
            }
            let stripe = last.0 - last.0 % u64::from(self.stripe_width);
            last = Position(stripe.checked_sub(1)?);
        }
        None
    }

    /// Positions of chain `index`.
    pub fn stripes(&self, index: usize) -> Stripes {
        Stripes {
            span: self.span(),
            width: self.stripe_width,
            chains: self.chains.len() as u16,
            index: index as u16,
        }
    }
}

/// Settings of the whole cluster, made by operators. `docs/design/formats.md` shows how to add one.
#[derive(Clone, Debug, Eq, PartialEq)] // Encoded by `versioned.rs`.
pub struct ClusterSettings {
    /// Wanted units per chain, at most 255. Shorter chains are healed with spares.
    pub replicas: u16,
    /// Units a chain must have for positions to be issued, at most 255. None: the default of
    /// [`ClusterSettings::needed`].
    pub min_replicas: Option<u16>,
    /// The restarts after which a unit may continue its chain without the others.
    pub trust_restarted: RestartTrust,
    /// Places that the units of each chain must cover.
    pub spread: Spread,
    /// The cluster's part in mirroring.
    pub mode: ClusterMode,
    /// Seconds for which a silent machine keeps its place, before its share is rebuilt on others.
    pub rebuild_after_seconds: u32,
}

/// The part of a cluster in mirroring.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterMode {
    /// The cluster takes appends.
    Primary,
    /// The cluster takes the records of another one, and serves them a little later.
    Mirror,
    /// The log goes on in another cluster. This one takes copied records like a mirror, but its end
    /// is not the end of the log.
    HandedOver {
        /// The cluster that has taken over.
        to: ClusterId,
        /// A term of that cluster, which tells this hand-over from others: the first of its time as
        /// a mirror, or one after its promotion if that was forced.
        term: Term,
    },
    /// The cluster is a mirror that has trims of its source, and may lack the snapshots that
    /// replace the dead records (GC-13). It is not promoted, copied, or read as current.
    Inconsistent {
        /// The first term that opens at or above this position makes it an ordinary mirror.
        below: Position,
    },
}

impl ClusterSettings {
    /// The defaults of the first feature level, for chains of `replicas` units.
    pub fn new(replicas: u16) -> Self {
        Self {
            replicas,
            min_replicas: None,
            trust_restarted: RestartTrust::Never,
            spread: Spread::default(),
            mode: ClusterMode::Primary,
            rebuild_after_seconds: 300,
        }
    }

    /// True if records come from another cluster only, and no positions are issued.
    pub fn is_mirror(&self) -> bool {
        self.mode != ClusterMode::Primary
    }

    /// Units every chain must have for positions to be issued: an entry on a single unit is lost
    /// with its disk. By default two, for chains that should have three or more.
    pub fn needed(&self) -> u16 {
        let usual = if self.replicas >= 3 { 2 } else { 1 };
        self.min_replicas.unwrap_or(usual).min(self.replicas)
    }
}

/// The cause of a term, as far as later decisions depend on it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TermCause {
    /// A cause on which no decision depends, such as a failure or an operator's request.
    #[default]
    Other,
    /// This unit answered again, and was listed once more. If it is soon removed again, it has
    /// to wait longer for its next return.
    UnitReturned(ServerName),
    /// Trimmed segments were dropped, so their positions may have moved to other units.
    SegmentsTrimmed,
    /// Closed segments were copied to the chains of the open one, which serve them now.
    SegmentsMoved,
    /// A machine handed its work over, in order to stop. That is no failure of its units.
    MachineStopped,
}

/// Author, reason and changes of a layout: the history that `cluster layouts` prints.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct LayoutOrigin {
    /// Certificate name of the proposer.
    pub by: String,
    /// Cause of the change.
    pub cause: TermCause,
    /// Reason for the change, for display only.
    pub why: String,
    /// Summary of the change, for display only.
    pub change: String,
    /// Wall clock of the proposer, in milliseconds since 1970. Only pauses may depend on it.
    pub at_ms: u64,
}

/// Layout of a term: all servers, and the chain of each position.
#[derive(Clone, Debug, Eq, PartialEq)] // Encoded by `versioned.rs`.
#[doc(alias = "projection")]
pub struct Layout {
    /// The cluster.
    pub cluster: ClusterId,
    /// The term.
    pub term: Term,
    /// Acceptors that decide the next layout: 1, 3 or 5.
    pub layout_servers: Vec<ServerEntry>,
    /// Sequencer that issues positions in this term.
    pub sequencer: ServerEntry,
    /// Sequencers that may replace it in a later term.
    pub standbys: Vec<ServerEntry>,
    /// Log units that chains name.
    pub units: Vec<ServerEntry>,
    /// Segments, by position.
    pub segments: Vec<Segment>,
    /// Empty units, ready to join chains.
    pub spares: Vec<ServerEntry>,
    /// Those of `units` that do not exist, and stand for data that a restore has yet to copy.
    pub placeholders: Vec<Identity>,
    /// Spans that were declared lost, by an admin or by a term that found them lost.
    pub lost: Vec<Span>,
    /// Spans that all their listed units have lost, and that no admin gave up. They are also in
    /// `lost`, unless they are [sought](Self::sought).
    pub found_lost: Vec<Span>,
    /// Units removed because they did not answer. They may come back under a new identity, and
    /// get no other requests.
    pub removed: Vec<ServerEntry>,
    /// The machines, if the cluster consists of such.
    pub machines: MachineTable,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// Author and reason.
    pub origin: LayoutOrigin,
    /// The newest formats that may be written in this term.
    pub level: FeatureLevel,
    /// The [digest](Layout::digest) of the layout of the term before. None in term 0, and at
    /// [`FeatureLevel::FIRST`], which lacks the further fields, too.
    pub previous: Option<ContentDigest>,
    /// Units that have once reported a loss, each with the start of the segment that followed.
    /// Below it they may lack acknowledged records.
    pub incomplete_below: Vec<(Identity, Position)>,
    /// The last ejection of each site that has had one.
    pub ejections: Vec<Ejection>,
    /// The certificates that the cluster accepts.
    pub trust: Arc<TrustRecord>,
    /// The backup that the cluster keeps by itself.
    pub archive: Option<ArchiveSettings>,
    /// The state that a restore has left to later terms.
    pub restore: crate::RestoreState,
}

/// Reason why a layout is not valid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the layout of term {term} is not valid: {why}")]
pub struct InvalidLayout {
    /// Its term.
    pub term: Term,
    /// The violation.
    pub why: String,
}

impl Layout {
    /// Span around `position` that was declared lost, if any.
    pub fn lost_around(&self, position: Position) -> Option<Span> {
        self.lost
            .iter()
            .copied()
            .find(|span| span.contains(position))
    }

    /// The spans that all their listed units have lost, and that wait for a search on the other
    /// units. Until then they cannot be read.
    pub fn sought(&self) -> Vec<Span> {
        let mut sought = vec![];
        for found in &self.found_lost {
            let mut start = found.start;
            for lost in (self.lost.iter()).filter(|lost| !lost.intersect(*found).is_empty()) {
                sought.extend((start < lost.start).then(|| Span::new(start, lost.start)));
                start = lost.end;
            }
            sought.extend((start < found.end).then(|| Span::new(start, found.end)));
        }
        sought
    }

    /// True if positions from `trimmed` on are lost or sought. A removed unit may hold them.
    pub fn has_losses_from(&self, trimmed: Position) -> bool {
        let mut all = self.lost.iter().chain(&self.found_lost);
        all.any(|span| span.end > trimmed)
    }

    /// The identity and the URL of the archive that may have records which the units have dropped.
    /// A base archive comes first: the cluster's own takes no offload until that is released.
    pub fn tier(&self) -> Option<(Identity, &str)> {
        match (&self.restore.base, &self.archive) {
            (Some(base), _) => Some((base.identity, &base.url)),
            (None, Some(own)) => Some((own.tier()?, &own.url)),
            (None, None) => None,
        }
    }

    /// Segment that takes new positions.
    ///
    /// # Panics
    /// Only on a layout that was never checked with [`Layout::validate`].
    pub fn open_segment(&self) -> &Segment {
        self.segments
            .last()
            .expect("a valid layout has an open segment (L1)")
    }

    /// True if `unit` is a placeholder for data that is still to be restored.
    pub fn is_placeholder(&self, unit: &ServerEntry) -> bool {
        self.placeholders.contains(&unit.identity)
    }

    /// The write mode of this term.
    pub fn writes(&self) -> WriteMode {
        self.open_segment().writes()
    }

    /// True if clients write to all units at once in this term.
    pub fn is_parallel(&self) -> bool {
        self.open_segment().is_parallel()
    }

    /// Number of units that the open chains lack, in all, to have `min-replicas` each. No position
    /// is issued unless it is 0.
    pub fn replica_shortfall(&self) -> usize {
        let chains = &self.open_segment().chains;
        chains.iter().map(|chain| self.shortfall_of(chain)).sum()
    }

    /// Number of units that `chain` lacks to have `min-replicas`.
    pub fn shortfall_of(&self, chain: &Chain) -> usize {
        usize::from(self.settings.needed()).saturating_sub(chain.units.len())
    }

    /// Segment that holds `position`.
    pub fn segment_of(&self, position: Position) -> &Segment {
        let after = self
            .segments
            .partition_point(|segment| segment.start <= position);
        &self.segments[after.saturating_sub(1)]
    }

    /// Chain that holds `position` (W2), with its positions in that segment.
    pub fn chain_of(&self, position: Position) -> (&Chain, Stripes) {
        let segment = self.segment_of(position);
        let index = segment.chain_index(position);
        (&segment.chains[index], segment.stripes(index))
    }

    /// Log unit with that identity.
    pub fn unit(&self, identity: Identity) -> Option<&ServerEntry> {
        self.units.iter().find(|unit| unit.identity == identity)
    }

    /// All servers with a part in the layout; removed units have none.
    pub fn all_servers(&self) -> impl Iterator<Item = &ServerEntry> {
        let sequencers = std::iter::once(&self.sequencer).chain(&self.standbys);
        self.layout_servers
            .iter()
            .chain(sequencers)
            .chain(&self.units)
            .chain(&self.spares)
    }

    /// Units of `chain`, head first.
    pub fn units_of<'a>(
        &'a self,
        chain: &'a Chain,
    ) -> impl DoubleEndedIterator<Item = &'a ServerEntry> + Clone {
        chain
            .units
            .iter()
            .filter_map(|identity| self.unit(*identity))
    }

    /// Number of layout servers in a majority.
    pub fn majority(&self) -> usize {
        self.layout_servers.len() / 2 + 1
    }

    /// Splits `span` where the chain changes: at stripes and segments, in order.
    pub fn slices(&self, span: Span) -> ChainSpans<'_> {
        ChainSpans {
            layout: self,
            rest: span,
        }
    }

    /// All chains of all segments with their positions, oldest segment first.
    pub fn chains(&self) -> impl Iterator<Item = (&Chain, Stripes)> {
        self.segments.iter().flat_map(|segment| {
            segment
                .chains
                .iter()
                .enumerate()
                .map(|(index, chain)| (chain, segment.stripes(index)))
        })
    }

    /// The SHA-256 of its encoding. Through [`Layout::previous`] it covers earlier layouts, too.
    pub fn digest(&self) -> ContentDigest {
        ContentDigest::of_record(&postcard::to_vec(self).expect("all of it can be encoded"))
    }

    /// The value of [`Layout::previous`] in the next layout, if that has `level`.
    pub fn link_for(&self, level: FeatureLevel) -> Option<ContentDigest> {
        (level > FeatureLevel::FIRST).then(|| self.digest())
    }

    /// Checks that this layout was made from `previous`, as far as its level can tell.
    ///
    /// # Errors
    /// It has another cluster, term or predecessor, or a lower level (LEVEL-1).
    pub fn check_follows(&self, previous: &Self) -> Result<(), InvalidLayout> {
        let why = if self.cluster != previous.cluster {
            "it belongs to another cluster".to_owned()
        } else if self.term != previous.term.next() {
            format!("it does not follow term {}", previous.term)
        } else if self.level < previous.level {
            format!("its feature level is below {}", previous.level)
        } else if self.previous != previous.link_for(self.level) {
            format!("it follows another layout of term {}", previous.term)
        } else {
            return Ok(());
        };

        let term = self.term;
        Err(InvalidLayout { term, why })
    }

    /// Checks L1, L2 and all limits.
    ///
    /// # Errors
    /// The first violation.
    pub fn validate(&self) -> Result<(), InvalidLayout> {
        let wrong = |why: String| InvalidLayout {
            term: self.term,
            why,
        };
        if !(FeatureLevel::FIRST..=FeatureLevel::NEWEST).contains(&self.level) {
            return Err(wrong(format!(
                "this program lacks feature level {}",
                self.level
            )));
        }
        if !matches!(self.layout_servers.len(), 1 | 3 | 5) {
            let count = self.layout_servers.len();
            return Err(wrong(format!("{count} layout servers; expected 1, 3 or 5")));
        }
        if self.all_servers().count() > SERVERS_MAX || self.segments.len() > SEGMENTS_MAX {
            return Err(wrong(
                "more servers or segments than the limits allow".to_owned(),
            ));
        }
        if self.removed.len() > REMOVED_MAX {
            return Err(wrong(format!("more than {REMOVED_MAX} removed units")));
        }
        if self.ejections.len() > EJECTIONS_MAX {
            return Err(wrong(format!("more than {EJECTIONS_MAX} ejections")));
        }
        let urls = self.archive.iter().map(|it| &it.url);
        let mut urls = urls.chain(self.restore.base.iter().map(|it| &it.url));
        if urls.any(|it| it.len() > crate::limits::TEXT_BYTES_MAX) {
            return Err(wrong("the URL of the archive is too long".to_owned()));
        }
        let trust = self.trust.validate();
        trust.map_err(|invalid| wrong(invalid.to_string()))?;
        let mut names = BTreeSet::new();
        let mut identities = BTreeSet::new();
        for server in self.all_servers() {
            if !names.insert(&server.name) {
                return Err(wrong(format!("the name {} occurs twice", server.name)));
            }
            if !identities.insert(server.identity) {
                return Err(wrong(format!(
                    "{} has the identity of another server",
                    server.name
                )));
            }
        }
        self.validate_segments().map_err(wrong)?;
        for machine in &self.machines.entries {
            let checked = machine.name.check_machine();
            checked.map_err(|invalid| wrong(invalid.to_string()))?;
        }
        if self.settings.spread.regions == 0 || self.settings.spread.zones == 0 {
            return Err(wrong("its spread covers no place".to_owned()));
        }
        let origin = [&self.origin.by, &self.origin.why, &self.origin.change];
        if origin.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(wrong("its origin is too long".to_owned()));
        }
        Ok(())
    }

    fn validate_segments(&self) -> Result<(), String> {
        let mut expected = Position::FIRST;
        for (index, segment) in self.segments.iter().enumerate() {
            let last = index + 1 == self.segments.len();
            if segment.start != expected {
                return Err(format!(
                    "segment {index} starts at {}, not {expected}",
                    segment.start
                ));
            }
            match segment.end {
                Some(end) if !last && end > segment.start => expected = end,
                None if last => {}
                Some(_) | None => {
                    return Err(format!("segment {index} is empty, or open before the last"));
                }
            }
            if !(STRIPE_WIDTH_MIN..=STRIPE_WIDTH_MAX).contains(&segment.stripe_width) {
                return Err(format!(
                    "segment {index} has a stripe width of {}",
                    segment.stripe_width
                ));
            }
            let round = u64::from(segment.stripe_width) * segment.chains.len() as u64;
            if round > WINDOW_POSITIONS / 2 {
                return Err(format!(
                    "segment {index} has stripes so wide, for so many chains, that a chain's first stripe lies outside its window"
                ));
            }
            if segment.chains.is_empty() || segment.chains.len() > usize::from(u16::MAX) {
                return Err(format!(
                    "segment {index} has {} chains",
                    segment.chains.len()
                ));
            }
            let mut seen = BTreeSet::new();
            for (number, chain) in segment.chains.iter().enumerate() {
                if chain.units.is_empty() {
                    return Err(format!("chain {number} of segment {index} has no unit"));
                }
                if chain.writes != segment.writes() {
                    return Err(format!("segment {index} has two write modes"));
                }
                for unit in &chain.units {
                    if self.unit(*unit).is_none() {
                        return Err(format!(
                            "chain {number} of segment {index} names no listed unit"
                        ));
                    }
                    if !seen.insert(*unit) {
                        return Err(format!("a unit occurs twice in segment {index}"));
                    }
                }
            }
        }
        if self.segments.is_empty() {
            Err("there is no segment".to_owned())
        } else {
            Ok(())
        }
    }
}

/// Consecutive positions on one chain each; see [`Layout::slices`].
#[derive(Clone, Debug)]
pub struct ChainSpans<'a> {
    layout: &'a Layout,
    rest: Span,
}

impl<'a> Iterator for ChainSpans<'a> {
    type Item = (&'a Chain, Stripes, Span);

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let (chain, stripes) = self.layout.chain_of(self.rest.start);
        let run = match stripes.chains {
            1 => stripes.span,
            _ => stripes.run_from(self.rest.start)?,
        };
        let slice = run.intersect(self.rest);
        self.rest.start = slice.end;
        Some((chain, stripes, slice))
    }
}

/// Orders proposers within a term: a higher number wins, and the proposer's random id breaks ties.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
#[doc(alias = "ballot")]
pub struct Rank {
    /// Higher than every rank the proposer has seen.
    pub number: u64,
    /// 128 random bits of the proposer's attempt.
    pub proposer: [u8; 16],
}

impl fmt::Display for Rank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:04x}",
            self.number,
            u16::from_be_bytes([self.proposer[0], self.proposer[1]])
        )
    }
}

/// Statement of a layout server that it accepted the accompanying layout at `rank`.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Acceptance {
    /// The layout server.
    pub server: Identity,
    /// Rank at which it accepted.
    pub rank: Rank,
}

/// A decided layout, with the acceptances that make it one. Term 0 needs none: `cluster init`
/// decides it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct DecidedLayout {
    /// The layout.
    pub layout: Layout,
    /// One per layout server of the *previous* layout that accepted it, all at one rank.
    pub acceptances: Vec<Acceptance>,
}

impl DecidedLayout {
    /// Checks the proof that this layout follows `previous`: it is valid, was made from that one,
    /// and a majority of that one's layout servers accepted it at one rank.
    ///
    /// # Errors
    /// The first missing condition.
    pub fn check(&self, previous: &Layout) -> Result<(), InvalidLayout> {
        let wrong = |why: &str| InvalidLayout {
            term: self.layout.term,
            why: why.to_owned(),
        };
        self.layout.validate()?;
        self.layout.check_follows(previous)?;

        let ranks: BTreeSet<Rank> = self
            .acceptances
            .iter()
            .map(|acceptance| acceptance.rank)
            .collect();
        let servers: BTreeSet<Identity> = self
            .acceptances
            .iter()
            .map(|acceptance| acceptance.server)
            .filter(|identity| {
                previous
                    .layout_servers
                    .iter()
                    .any(|server| server.identity == *identity)
            })
            .collect();
        if ranks.len() != 1 || servers.len() < previous.majority() {
            return Err(wrong("too few layout servers accepted it at one rank"));
        }
        Ok(())
    }
}

impl ServerEntry {
    /// True if both are servers of one machine, and so fail together.
    pub fn shares_machine(&self, other: &Self) -> bool {
        let machine = self.name.on_machine();
        machine.is_some_and(|(machine, _)| other.name.is_on(&machine))
    }
}

impl MachineTable {
    /// The machine that `server` runs on, unless it is a process of its own.
    pub fn host_of(&self, server: &ServerEntry) -> Option<&MachineEntry> {
        self.get(&server.name.on_machine()?.0)
    }
}

impl Layout {
    /// True if the cluster consists of machines, and so places its servers by itself.
    pub fn has_machines(&self) -> bool {
        !self.machines.entries.is_empty()
    }

    /// The ejections that are in effect.
    pub fn active_ejections(&self) -> impl Iterator<Item = &Ejection> {
        self.ejections.iter().filter(|it| !it.is_over)
    }

    /// The ejection that keeps out the machine or server with this `name`, if any.
    pub fn ejection_of(&self, name: &ServerName) -> Option<&Ejection> {
        self.active_ejections().find(|it| it.site == name.site())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn server(number: u8) -> ServerEntry {
        ServerEntry {
            name: format!("s-{number}").parse().unwrap(),
            address: format!("127.0.0.1:{}", 7000 + u16::from(number))
                .parse()
                .unwrap(),
            identity: Identity([number; 16]),
            incarnation: Incarnation(u64::from(number)),
        }
    }

    /// Three layout servers (1 to 3), a sequencer (4), two chains of two units (10, 11 and 12, 13).
    pub(crate) fn layout() -> Layout {
        let chain = |units: &[u8]| Chain::new(units.iter().map(|n| Identity([*n; 16])).collect());
        Layout {
            cluster: ClusterId([9; 16]),
            term: Term::GENESIS,
            layout_servers: (1..=3).map(server).collect(),
            sequencer: server(4),
            standbys: vec![],
            units: (10..=13).map(server).collect(),
            segments: vec![Segment {
                start: Position::FIRST,
                end: None,
                stripe_width: 4,
                chains: vec![chain(&[10, 11]), chain(&[12, 13])],
            }],
            spares: vec![],
            placeholders: vec![],
            lost: vec![],
            found_lost: vec![],
            level: FeatureLevel::FIRST,
            previous: None,
            incomplete_below: vec![],
            ejections: vec![],
            trust: Arc::default(),
            archive: None,
            restore: crate::RestoreState::default(),
            machines: MachineTable::default(),
            removed: vec![],
            settings: ClusterSettings::new(2),
            origin: LayoutOrigin::default(),
        }
    }

    #[test]
    fn settings_are_read_as_they_were_written() {
        let settings = ClusterSettings {
            min_replicas: Some(2),
            spread: "region=2,zone=3".parse().unwrap(),
            mode: ClusterMode::HandedOver {
                to: ClusterId([7; 16]),
                term: Term(4),
            },
            ..ClusterSettings::new(3)
        };

        let bytes = postcard::to_vec(&settings).unwrap();

        assert_eq!(postcard::from_bytes(&bytes), Ok(settings));
    }

    /// W2.
    #[test]
    fn slices_cover_a_span_once_each_on_the_chain_that_holds_it() {
        let mut layout = layout();
        layout.segments[0].end = Some(Position(10));
        let mut open = layout.segments[0].clone();
        (open.start, open.end, open.stripe_width) = (Position(10), None, 3);
        layout.segments.push(open);
        layout.validate().unwrap();

        let span = Span::new(Position(2), Position(23));
        let mut next = span.start;
        for (chain, _, slice) in layout.slices(span) {
            assert_eq!(slice.start, next);
            next = slice.end;
            assert!(slice.positions().all(|p| layout.chain_of(p).0 == chain));
        }
        assert_eq!(next, span.end);
    }

    /// W2.
    #[test]
    fn the_last_position_of_a_chain_below_a_limit_is_found_across_stripes() {
        let mut segment = layout().segments[0].clone();
        (segment.start, segment.stripe_width) = (Position(4), 3);
        let chains = segment.chains.len();
        for (index, limit) in (0..chains).flat_map(|i| (0..40).map(move |limit| (i, limit))) {
            let expected = (4..limit)
                .map(Position)
                .rfind(|p| segment.chain_index(*p) == index);
            assert_eq!(segment.last_below(index, Position(limit)), expected);
        }
    }

    /// L1, L2.
    #[test]
    fn a_layout_with_gaps_or_repeats_is_not_valid() {
        type Broken = (&'static str, fn(&mut Layout));
        let breaks: [Broken; 17] = [
            ("two write modes", |l| {
                l.segments[0].chains[1].writes = WriteMode::Parallel;
            }),
            ("2 layout servers", |l| l.layout_servers.truncate(2)),
            ("than the limits allow", |l| {
                l.units = vec![server(10); SERVERS_MAX];
            }),
            ("removed units", |l| {
                l.removed = vec![server(7); REMOVED_MAX + 1];
            }),
            ("occurs twice", |l| {
                l.units[0].name = l.units[1].name.clone();
            }),
            ("the identity of another", |l| {
                l.units[0].identity = l.units[1].identity;
            }),
            ("its origin is too long", |l| {
                l.origin.why = "w".repeat(TEXT_BYTES_MAX + 1);
            }),
            ("starts at 1", |l| l.segments[0].start = Position(1)),
            ("or open before the last", |l| {
                l.segments[0].end = Some(Position(4));
            }),
            ("or open before the last", |l| {
                l.segments.push(l.segments[0].clone());
            }),
            ("a stripe width of 0", |l| l.segments[0].stripe_width = 0),
            ("outside its window", |l| {
                let chain = l.segments[0].chains[0].clone();
                let segment = &mut l.segments[0];
                let round = WINDOW_POSITIONS / u64::from(STRIPE_WIDTH_MAX);
                segment.stripe_width = STRIPE_WIDTH_MAX;
                segment.chains = vec![chain; round as usize];
            }),
            ("has 0 chains", |l| l.segments[0].chains.clear()),
            ("has no unit", |l| l.segments[0].chains[0].units.clear()),
            ("names no listed unit", |l| {
                l.segments[0].chains[0].units[0] = Identity([7; 16]);
            }),
            ("a unit occurs twice", |l| {
                l.segments[0].chains[1] = l.segments[0].chains[0].clone();
            }),
            ("segment 1 starts at 9, not 5", |l| {
                l.segments.push(l.segments[0].clone());
                l.segments[0].end = Some(Position(5));
                l.segments[1].start = Position(9);
            }),
        ];
        assert_eq!(layout().validate(), Ok(()));
        for (why, breaks) in breaks {
            let mut broken = layout();
            breaks(&mut broken);
            let refused = broken.validate().unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}, not {why}");
        }
    }

    /// H20; Paxos Made Simple, "Learning a Chosen Value".
    #[test]
    fn a_decision_needs_a_majority_of_the_previous_layouts_servers_at_one_rank() {
        let previous = layout();
        let next = Layout {
            term: Term(1),
            ..layout()
        };
        let rank = Rank {
            number: 1,
            proposer: [1; 16],
        };
        let accept = |n: u8, rank: Rank| Acceptance {
            server: Identity([n; 16]),
            rank,
        };
        let decided = |acceptances| {
            DecidedLayout {
                layout: next.clone(),
                acceptances,
            }
            .check(&previous)
        };

        assert_eq!(decided(vec![accept(1, rank), accept(3, rank)]), Ok(()));
        assert!(decided(vec![accept(1, rank)]).is_err());
        assert!(decided(vec![accept(1, rank), accept(1, rank)]).is_err());
        assert!(decided(vec![accept(1, rank), accept(77, rank)]).is_err());
        assert!(decided(vec![accept(1, rank), accept(2, Rank { number: 2, ..rank })]).is_err());

        let foreign = Layout {
            cluster: ClusterId([8; 16]),
            ..next.clone()
        };
        let late = Layout {
            term: Term(2),
            ..next.clone()
        };
        for (layout, why) in [
            (foreign, "another cluster"),
            (late, "does not follow term 0"),
        ] {
            let acceptances = vec![accept(1, rank), accept(3, rank)];
            let decided = DecidedLayout {
                layout,
                acceptances,
            };
            let refused = decided.check(&previous).unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
