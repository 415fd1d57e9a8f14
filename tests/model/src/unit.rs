//! Admission: the answer of one log unit to one request.
//!
//! A unit knows positions and terms, neither chains nor layouts. There is no store: an entry is
//! durable at once, and [`Unit::restart`] removes what a lying disk forgets.
//!
//! - An entry never changes while the unit keeps it.
//! - A unit accepts nothing of a term below `term`, and nothing at all before the announcement of a
//!   decided layout that lists its incarnation.
//! - Below `since` missing entries are unknown, never unwritten.
//! - A fence binds the writer of a position, never its resolvers. It ends with the term and with
//!   the incarnation, and so do all writers of that term.
//!
//! Source: CORFU (NSDI '12), "Mapping in CORFU" (sealing); Milonga's own rules for restarted units.

use crate::entry::{Bits, Entry, Incarnation, POSITIONS_MAX, Position, Term, Value};
use crate::guard::{Guard, Guards};

/// The announcement of the layout of the unit's term. Kept in memory only.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Listing {
    /// The start of the open segment. Copies stay below it.
    pub start: Position,
    /// From here on the incarnation is a full member; below, missing entries are unknown.
    pub since: Position,
    /// Appends of this term reach all units of their chain at once.
    pub parallel: bool,
}

/// One log unit.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Unit {
    /// Durable: the highest term it was sealed at.
    pub term: Term,
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// In memory: the announcement of the layout of `term`, if it arrived.
    pub listing: Option<Listing>,
    /// Durable: the entries.
    pub cells: [Option<Entry>; POSITIONS_MAX],
    /// Durable: the first position kept.
    pub trim: Position,
    /// Durable: trimmed positions of the stream.
    pub trimmed_stream: Bits,
    /// In memory, for this term: missing positions that their writers may no longer write.
    pub fenced: Bits,
    /// Durable until the next announcement: the unit has noticed that it lost entries.
    pub knows_loss: bool,
}

/// The kind of a write.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Kind {
    /// At the head: the first write decides the position.
    Decide,
    /// Below the head: repeats the entry of the head.
    Follow,
    /// For control clients, below the open segment: writes the entry of a listed unit.
    Copy,
}

/// A write of one entry.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Put {
    /// The term in which the client acts.
    pub term: Term,
    /// The incarnation that the layout of that term lists.
    pub incarnation: Incarnation,
    /// The position.
    pub position: Position,
    /// The entry.
    pub entry: Entry,
    /// The kind.
    pub kind: Kind,
}

/// The answer to a [`Put`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Putting {
    /// Durable, and not there before.
    Stored,
    /// The same entry was there.
    Same,
    /// Another entry is there.
    Taken(Entry),
    /// The position was trimmed.
    Trimmed,
    /// The unit may have lost an entry here.
    Unknown,
    /// The position is fenced against its writer. Nothing changed.
    Fenced,
    /// Wrong term, wrong incarnation, or not announced. Nothing changed.
    Refused,
}

/// The answer to a read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reading {
    /// The entry.
    Holds(Entry),
    /// The position was trimmed.
    Trimmed,
    /// Never written here, with certainty.
    Unwritten,
    /// The unit may have lost an entry here.
    Unknown,
    /// Wrong term, wrong incarnation, or not announced.
    Refused,
}

impl Reading {
    /// The entry, if the unit returned one.
    pub fn entry(self) -> Option<Entry> {
        match self {
            Reading::Holds(entry) => Some(entry),
            Reading::Trimmed | Reading::Unwritten | Reading::Unknown | Reading::Refused => None,
        }
    }
}

/// The answer to a seal.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Sealed {
    /// The incarnation that answered.
    pub incarnation: Incarnation,
    /// The positions of its entries.
    pub held: Bits,
    /// Its trim point.
    pub trim: Position,
    /// It knows of a loss that no announced layout has accounted for.
    pub knows_loss: bool,
}

impl Unit {
    /// A formatted unit without entries and announcements.
    pub fn blank() -> Unit {
        Unit {
            term: 0,
            incarnation: 0,
            listing: None,
            cells: [None; POSITIONS_MAX],
            trim: 0,
            trimmed_stream: Bits::EMPTY,
            fenced: Bits::EMPTY,
            knows_loss: false,
        }
    }

    /// The entry at `position`.
    pub fn cell(&self, position: Position) -> Option<Entry> {
        self.cells[usize::from(position)]
    }

    /// The positions of its entries.
    pub fn held(&self) -> Bits {
        (0..POSITIONS_MAX as u8)
            .filter(|&position| self.cell(position).is_some())
            .collect()
    }

    /// Executes a write.
    pub fn put(&mut self, put: &Put, guards: Guards) -> Putting {
        let Some(listing) = self.listing_for_put(put, guards) else {
            return Putting::Refused;
        };
        if put.position < self.trim {
            return Putting::Trimmed;
        }
        match self.cell(put.position) {
            Some(entry) if entry == put.entry => Putting::Same,
            Some(entry) => Putting::Taken(entry),
            None => self.put_where_lacking(put, listing, guards),
        }
    }

    fn put_where_lacking(&mut self, put: &Put, listing: Listing, guards: Guards) -> Putting {
        let known = put.position >= listing.since;
        match put.kind {
            Kind::Copy if put.position >= listing.start => return Putting::Refused,
            Kind::Copy => {}
            Kind::Decide | Kind::Follow => {
                let refuses = guards.hold(Guard::UnknownIsNotUnwritten)
                    && guards.hold(Guard::UnknownRefusesFills);
                if !known && refuses {
                    return Putting::Unknown;
                }
                if let Some(refusal) = self.fence_refusal(put, listing, guards) {
                    return refusal;
                }
            }
        }
        self.cells[usize::from(put.position)] = Some(put.entry);
        Putting::Stored
    }

    /// The refusal that the fences of this term demand for a write to a missing position.
    fn fence_refusal(&self, put: &Put, listing: Listing, guards: Guards) -> Option<Putting> {
        let fenced = self.fenced.contains(put.position);
        let decides = put.kind == Kind::Decide;
        match put.entry.value {
            Value::Record(_) => {
                let binds = guards.hold(Guard::FenceBindsWriter);
                (decides && fenced && binds).then_some(Putting::Fenced)
            }
            Value::Junk => {
                let open = put.position >= listing.start;
                let asked =
                    (fenced || !open) && !(decides && guards.hold(Guard::FillDecidesNothing));
                let naive = open && !guards.hold(Guard::FillNeedsFence);
                (listing.parallel && !asked && !naive).then_some(Putting::Refused)
            }
        }
    }

    /// Fences a missing position: from now on its writer is refused here. The answer tells what
    /// the unit holds, and [`Reading::Unwritten`] is a promise for this term.
    pub fn fence(
        &mut self,
        term: Term,
        incarnation: Incarnation,
        position: Position,
        guards: Guards,
    ) -> Reading {
        let reading = self.read(term, incarnation, position, guards);
        if reading == Reading::Unwritten {
            self.fenced = self.fenced.with(position);
        }
        reading
    }

    /// The announcement that applies to a write; `None` if the write must be refused.
    fn listing_for_put(&self, put: &Put, guards: Guards) -> Option<Listing> {
        let everything = Listing {
            start: POSITIONS_MAX as u8,
            since: POSITIONS_MAX as u8,
            parallel: false,
        };
        let in_term = put.term == self.term;
        let incarnate = self.is(put.incarnation, guards);
        if !guards.hold(Guard::WriteNeedsTerm) && incarnate {
            let admits_all = Listing {
                since: 0,
                ..everything
            };
            return Some(self.listing.unwrap_or(admits_all));
        }
        if !guards.hold(Guard::UnknownWaitsForLaterTerm) && in_term && self.waits(put.incarnation) {
            return Some(everything);
        }
        let early = put.kind == Kind::Copy && !guards.hold(Guard::RestoreFollowsDecision);
        if early && in_term && incarnate {
            return Some(everything);
        }
        if in_term && incarnate {
            return self.listing;
        }
        None
    }

    /// Executes a read, which changes nothing.
    pub fn read(
        &self,
        term: Term,
        incarnation: Incarnation,
        position: Position,
        guards: Guards,
    ) -> Reading {
        if let Some(entry) = self.cell(position) {
            let visible = entry.term <= term || !guards.hold(Guard::ReadChecksEntryTerm);
            return if visible {
                Reading::Holds(entry)
            } else {
                Reading::Refused
            };
        }
        if position < self.trim {
            return Reading::Trimmed;
        }
        self.read_where_lacking(term, incarnation, position, guards)
    }

    fn read_where_lacking(
        &self,
        term: Term,
        incarnation: Incarnation,
        position: Position,
        guards: Guards,
    ) -> Reading {
        if !guards.hold(Guard::UnknownWaitsForLaterTerm)
            && term == self.term
            && self.waits(incarnation)
        {
            return Reading::Unknown;
        }
        if !self.is(incarnation, guards) {
            return Reading::Refused;
        }
        if term < self.term && !guards.hold(Guard::UnwrittenNeedsTerm) {
            return Reading::Unwritten;
        }
        match self.listing {
            Some(listing) if term == self.term => {
                let known = position >= listing.since;
                if known || !guards.hold(Guard::UnknownIsNotUnwritten) {
                    Reading::Unwritten
                } else {
                    Reading::Unknown
                }
            }
            Some(_) | None => Reading::Refused,
        }
    }

    /// Ends all terms below `term`. Idempotent.
    pub fn seal(&mut self, term: Term) -> Option<Sealed> {
        if term < self.term {
            return None;
        }
        if term > self.term {
            self.term = term;
            self.listing = None;
            self.fenced = Bits::EMPTY;
        }
        Some(Sealed {
            incarnation: self.incarnation,
            held: self.held(),
            trim: self.trim,
            knows_loss: self.knows_loss,
        })
    }

    /// Stores the announcement of a decided layout. Returns true if anything changed.
    pub fn announce(
        &mut self,
        term: Term,
        incarnation: Incarnation,
        listing: Listing,
        guards: Guards,
    ) -> bool {
        let sealed = term == self.term;
        let raised = term > self.term && !guards.hold(Guard::ListedIsSealed);
        let fresh = raised || self.listing.is_none();
        if !(self.is(incarnation, guards) && (sealed || raised) && fresh) {
            return false;
        }
        self.term = term;
        self.listing = Some(listing);
        self.knows_loss = false;
        true
    }

    /// Restarts without the state in memory. If entries are `lost`, so is the term: the disk was
    /// rolled back.
    pub fn restart(&mut self, lost: Bits, guards: Guards) {
        for position in lost.iter() {
            self.cells[usize::from(position)] = None;
        }
        self.fenced = Bits::EMPTY;
        if !guards.hold(Guard::RestartedWaitsForListing) {
            return; // The naive unit continues as before.
        }
        self.incarnation += 1;
        self.listing = None;
        if !lost.is_empty() {
            self.term = 0;
        }
    }

    /// Deletes everything below `position`, and remembers which of it was in the stream.
    pub fn trim(&mut self, position: Position, stream: Bits) {
        self.trimmed_stream = stream;
        self.trim = self.trim.max(position);
        for lower in 0..self.trim {
            self.cells[usize::from(lower)] = None;
        }
    }

    fn is(&self, incarnation: Incarnation, guards: Guards) -> bool {
        incarnation == self.incarnation || !guards.hold(Guard::RequestNamesIncarnation)
    }

    /// True if the unit has restarted since the layout that lists `incarnation`.
    fn waits(&self, incarnation: Incarnation) -> bool {
        self.listing.is_none() && self.incarnation != incarnation
    }
}
