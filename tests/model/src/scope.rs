//! Bounds of an exploration.
//!
//! A scope never changes a rule. Each named scope is the smallest that shows the purpose of some
//! guard, and the complete protocol is explored in every one of them.

mod parallel;

use crate::entry::{Bits, Position, Term};

/// An append, with or without the stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Append {
    /// In the stream.
    InStream,
    /// Outside the stream.
    Plain,
}

/// The protocol of appends and resolutions.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Writes {
    /// An append passes the units of its chain one after the other, the head decides, and
    /// the tail answers readers.
    Serial,
    /// Parallel writes in `terms`. In the others appends pass the chain one after the
    /// other, while clients of both kinds read and resolve.
    Parallel {
        /// A term may switch it on or off.
        terms: Bits,
    },
}

impl Writes {
    /// True if appends of `term` reach all units of their chain at once.
    pub fn are_parallel(self, term: Term) -> bool {
        match self {
            Writes::Serial => false,
            Writes::Parallel { terms } => terms.contains(term),
        }
    }
}

/// The bounds of one exploration.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each allows a kind of step")]
pub struct Scope {
    /// Units in the chain of term 0.
    pub chain: u8,
    /// Blank units that a later term may list.
    pub spares: u8,
    /// Upper bound of issued positions.
    pub positions: Position,
    /// Number of terms, including the first.
    pub terms: Term,
    /// The appends of every writer, in order.
    pub writers: Vec<Vec<Append>>,
    /// Number of concurrent proposers.
    pub proposers: u8,
    /// Number of positions resolved by other clients than their writer.
    pub resolves: u8,
    /// Number of restarts of units.
    pub restarts: u8,
    /// Number of restarts that may lose entries.
    pub losses: u8,
    /// Number of restarts of sequencers.
    pub sequencer_restarts: u8,
    /// Number of writes that arrive late or twice.
    pub duplicates: u8,
    /// Number of trims.
    pub trims: u8,
    /// Number of closed positions copied to units that joined later. If there are any, the next
    /// term lists units that hold a closed range.
    pub copies: u8,
    /// Number of removed units that are rewound. Each continues as one of the spares, and no other
    /// spare is listed in such a scope.
    pub rewinds: u8,
    /// Rewound units get copies before any layout lists them.
    pub learners: bool,
    /// Proposers may seal the sequencer, too.
    pub seal_sequencer: bool,
    /// Seals of a decided term may still arrive.
    pub late_seals: bool,
    /// The setting of rule 6.3, with its assumption: a unit notices each loss, and a restarted one
    /// that has noticed none counts as complete.
    pub trust_restarted: bool,
    /// The protocol of appends.
    pub writes: Writes,
    /// Records of each append, in one slice. Serial writes have one.
    pub slice: u8,
    /// Number of writes refused for want of room.
    pub full: u8,
    /// The setting `min-replicas`. Scopes with more than one have neither losses nor trims.
    pub min_replicas: u32,
    /// Records of an input whose append is resumed. A scope with an input has no other writers.
    pub input: u8,
    /// Number of resumes of the input, one at a time.
    pub resumes: u8,
}

impl Scope {
    /// Two units, one writer with one append, one proposer, two terms, no faults.
    pub fn smallest() -> Scope {
        Scope {
            chain: 2,
            spares: 0,
            positions: 2,
            terms: 2,
            writers: vec![vec![Append::InStream]],
            proposers: 1,
            resolves: 0,
            restarts: 0,
            losses: 0,
            sequencer_restarts: 0,
            duplicates: 0,
            trims: 0,
            copies: 0,
            rewinds: 0,
            learners: false,
            seal_sequencer: false,
            late_seals: false,
            trust_restarted: false,
            writes: Writes::Serial,
            slice: 1,
            full: 0,
            min_replicas: 1,
            input: 0,
            resumes: 0,
        }
    }

    /// A term change under an append, with a late duplicate, late seals and a sealed sequencer.
    pub fn term_change() -> Scope {
        Scope {
            resolves: 1,
            duplicates: 1,
            seal_sequencer: true,
            late_seals: true,
            ..Scope::smallest()
        }
    }

    /// Two proposers of the same term, and two writers.
    pub fn race() -> Scope {
        Scope {
            writers: vec![vec![Append::InStream], vec![Append::InStream]],
            proposers: 2,
            ..Scope::term_change()
        }
    }

    /// The head is evicted, a spare joins, and then only the spare remains.
    pub fn eviction() -> Scope {
        Scope {
            spares: 1,
            terms: 3,
            writers: vec![vec![Append::InStream], vec![Append::InStream]],
            ..Scope::smallest()
        }
    }

    /// A spare joins, receives copies, is listed, and may be the only one that remains.
    pub fn healing() -> Scope {
        Scope {
            spares: 1,
            terms: 4,
            copies: 1,
            ..Scope::smallest()
        }
    }

    /// A unit is removed, its positions are issued again, and it returns with its old data.
    pub fn leaver() -> Scope {
        Scope {
            terms: 4,
            copies: 1,
            ..Scope::smallest()
        }
    }

    /// A unit is removed, its positions are filled or issued again, and it is rewound.
    pub fn rewind() -> Scope {
        Scope {
            spares: 1,
            writers: vec![vec![Append::Plain], vec![Append::Plain]],
            resolves: 1,
            rewinds: 1,
            ..Scope::smallest()
        }
    }

    /// A rewound unit joins its chain, gets what it lacks, and is listed for what it kept.
    pub fn rewind_and_listing() -> Scope {
        Scope {
            positions: 1,
            terms: 4,
            writers: vec![vec![Append::Plain]],
            copies: 1,
            ..Scope::rewind()
        }
    }

    /// A unit of three is rewound and gets copies, while its chain may lose another one.
    pub fn learner() -> Scope {
        Scope {
            chain: 3,
            terms: 3,
            copies: 0,
            learners: true,
            ..Scope::rewind_and_listing()
        }
    }

    /// A unit of three is rewound, and any one restarts without some of its entries.
    pub fn rewind_beside_loss() -> Scope {
        Scope {
            chain: 3,
            terms: 3,
            copies: 0,
            restarts: 1,
            losses: 1,
            ..Scope::rewind_and_listing()
        }
    }

    /// A unit restarts without some of its entries.
    pub fn forgetful_unit() -> Scope {
        Scope {
            resolves: 1,
            restarts: 1,
            losses: 1,
            late_seals: true,
            ..Scope::smallest()
        }
    }

    /// The same with a second term change before the unit is complete again.
    pub fn forgetful_for_two_terms() -> Scope {
        Scope {
            terms: 3,
            ..Scope::forgetful_unit()
        }
    }

    /// The same with a second writer instead of a resolver.
    pub fn forgetful_with_two_writers() -> Scope {
        Scope {
            writers: vec![vec![Append::InStream], vec![Append::InStream]],
            resolves: 0,
            ..Scope::forgetful_for_two_terms()
        }
    }

    /// A unit of three restarts, and two terms follow.
    pub fn restart_of_three() -> Scope {
        Scope {
            chain: 3,
            terms: 3,
            resolves: 1,
            restarts: 1,
            ..Scope::smallest()
        }
    }

    /// All units restart, and one directory is an older copy, which no unit can detect.
    pub fn older_directory() -> Scope {
        Scope {
            chain: 3,
            terms: 3,
            restarts: 3,
            losses: 1,
            trust_restarted: true,
            ..Scope::smallest()
        }
    }

    /// A sequencer restarts between the appends of two writers.
    pub fn restarted_sequencer() -> Scope {
        Scope {
            positions: 3,
            writers: vec![
                vec![Append::InStream],
                vec![Append::Plain, Append::InStream],
            ],
            resolves: 1,
            sequencer_restarts: 1,
            ..Scope::smallest()
        }
    }

    /// One writer with two appends to the stream, and a unit that restarts without some entries.
    pub fn forgetful_index() -> Scope {
        Scope {
            writers: vec![vec![Append::InStream, Append::InStream]],
            ..Scope::forgetful_unit()
        }
    }

    /// Trims before a term change.
    pub fn trims() -> Scope {
        Scope {
            resolves: 1,
            trims: 2,
            ..Scope::smallest()
        }
    }

    /// An append needs two copies, while its chain shrinks to one unit and is healed.
    pub fn two_copies() -> Scope {
        Scope {
            positions: 1,
            terms: 3,
            min_replicas: 2,
            ..Scope::healing()
        }
    }

    /// An input of two records, a term change and a resume.
    pub fn resumed_once() -> Scope {
        Scope {
            positions: 4,
            writers: Vec::new(),
            resolves: 2,
            input: 2,
            resumes: 1,
            ..Scope::smallest()
        }
    }

    /// The same with a second term change and a second resume.
    pub fn resumed_twice() -> Scope {
        Scope {
            positions: 3,
            terms: 3,
            resumes: 2,
            ..Scope::resumed_once()
        }
    }

    /// Scopes for runs outside CI: minutes, millions of states.
    pub fn wider() -> Vec<Scope> {
        vec![
            Scope {
                losses: 1,
                ..Scope::restart_of_three()
            },
            Scope {
                proposers: 2,
                restarts: 2,
                losses: 2,
                ..Scope::forgetful_for_two_terms()
            },
            Scope {
                resolves: 1,
                ..Scope::forgetful_with_two_writers()
            },
            Scope {
                spares: 1,
                ..Scope::forgetful_for_two_terms()
            },
            Scope {
                resolves: 1,
                proposers: 2,
                ..Scope::healing()
            },
            Scope {
                writers: vec![vec![Append::InStream], vec![Append::InStream]],
                copies: 2,
                terms: 3,
                duplicates: 1,
                ..Scope::healing()
            },
            Scope {
                copies: 2,
                restarts: 1,
                losses: 1,
                ..Scope::healing()
            },
            Scope {
                copies: 2,
                trims: 2,
                resolves: 1,
                terms: 3,
                ..Scope::healing()
            },
        ]
    }

    /// All units, spares included.
    pub fn units(&self) -> Bits {
        Bits::range(0, self.chain + self.spares)
    }

    /// The number of different records.
    pub fn records(&self) -> usize {
        self.appends().count() * usize::from(self.slice) + usize::from(self.input)
    }

    /// Every append: its writer, and its relation to the stream. The index is its id.
    pub fn appends(&self) -> impl Iterator<Item = (usize, Append)> {
        self.writers
            .iter()
            .enumerate()
            .flat_map(|(writer, appends)| appends.iter().map(move |&append| (writer, append)))
    }
}
