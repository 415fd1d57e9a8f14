//! Scopes of parallel writes, and of the way there.

use crate::entry::{Bits, Term};
use crate::scope::{Append, Scope, Writes};

const TERMS_MAX: Term = 8;

impl Scope {
    /// This scope with parallel writes in all terms. Their resolvers need no budget.
    pub fn in_parallel(self) -> Scope {
        Scope {
            writes: parallel_in(0..TERMS_MAX),
            resolves: 0,
            ..self
        }
    }

    /// Parallel writes in all terms: two units, one writer with one append, no faults.
    pub fn parallel() -> Scope {
        Scope {
            late_seals: true,
            writes: parallel_in(0..TERMS_MAX),
            ..Scope::smallest()
        }
    }

    /// The same with three units.
    pub fn parallel_of_three() -> Scope {
        Scope {
            chain: 3,
            late_seals: false,
            ..Scope::parallel()
        }
    }

    /// Two writers, of which each may meet the junk or the record of the other.
    pub fn parallel_race() -> Scope {
        Scope {
            late_seals: false,
            writers: vec![vec![Append::InStream], vec![Append::InStream]],
            ..Scope::parallel()
        }
    }

    /// A unit restarts, perhaps without some of its entries.
    pub fn parallel_restart() -> Scope {
        Scope {
            restarts: 1,
            losses: 1,
            ..Scope::parallel()
        }
    }

    /// The same with a second term change before the unit is complete again.
    pub fn parallel_restart_for_two_terms() -> Scope {
        Scope {
            terms: 3,
            ..Scope::parallel_restart()
        }
    }

    /// Two appends to the stream, and a unit that restarts without some entries.
    pub fn parallel_index() -> Scope {
        Scope {
            writers: vec![vec![Append::InStream, Append::InStream]],
            late_seals: false,
            ..Scope::parallel_restart()
        }
    }

    /// An append of two records, in one slice.
    pub fn parallel_slice() -> Scope {
        Scope {
            slice: 2,
            positions: 3,
            ..Scope::parallel()
        }
    }

    /// Both units may refuse a write for want of room.
    pub fn parallel_full() -> Scope {
        Scope {
            full: 2,
            late_seals: false,
            ..Scope::parallel()
        }
    }

    /// Trims before a term change.
    pub fn parallel_trims() -> Scope {
        Scope {
            trims: 2,
            ..Scope::parallel()
        }
    }

    /// A faulty client ignores the write mode, and fills a position from head to tail.
    pub fn parallel_with_head_to_tail_client() -> Scope {
        Scope {
            resolves: 1,
            ..Scope::parallel()
        }
    }

    /// A spare joins, receives a copy, is listed, and may be the only one that remains.
    pub fn parallel_healing() -> Scope {
        Scope {
            spares: 1,
            positions: 1,
            terms: 3,
            copies: 1,
            late_seals: false,
            ..Scope::parallel()
        }
    }

    /// Appends pass the chain one unit after the other, while clients of both kinds read and
    /// resolve.
    pub fn mixed() -> Scope {
        Scope {
            resolves: 1,
            writes: parallel_in(0..0),
            ..Scope::smallest()
        }
    }

    /// The same with three units, without resolvers of the old kind.
    pub fn mixed_of_three() -> Scope {
        Scope {
            chain: 3,
            resolves: 0,
            ..Scope::mixed()
        }
    }

    /// A term switches parallel writes on.
    pub fn switched_on() -> Scope {
        Scope {
            writes: parallel_in(1..TERMS_MAX),
            ..Scope::mixed_of_three()
        }
    }

    /// A term switches parallel writes off again.
    pub fn switched_off() -> Scope {
        Scope {
            writes: parallel_in(0..1),
            ..Scope::mixed()
        }
    }

    /// Three units, one position, and a restart that may lose it.
    pub fn wide_restart() -> Scope {
        Scope {
            positions: 1,
            terms: 3,
            restarts: 1,
            losses: 1,
            ..Scope::parallel_of_three()
        }
    }

    /// All units restart, and one directory is an older copy, which its unit detects.
    pub fn wide_older_directory() -> Scope {
        Scope {
            restarts: 3,
            trust_restarted: true,
            ..Scope::wide_restart()
        }
    }

    /// Two writers, and two proposers of the same term.
    pub fn wide_race() -> Scope {
        Scope {
            proposers: 2,
            seal_sequencer: true,
            late_seals: true,
            ..Scope::parallel_race()
        }
    }

    /// A faulty client that ignores the write mode, and a restart.
    pub fn wide_head_to_tail_client() -> Scope {
        Scope {
            resolves: 1,
            ..Scope::parallel_restart_for_two_terms()
        }
    }

    /// Clients of both kinds, with three units and three terms.
    pub fn wide_mixed() -> Scope {
        Scope {
            positions: 1,
            terms: 3,
            resolves: 1,
            ..Scope::mixed_of_three()
        }
    }

    /// The same, and the second term switches parallel writes on.
    pub fn wide_switched_on() -> Scope {
        Scope {
            writes: parallel_in(1..TERMS_MAX),
            ..Scope::wide_mixed()
        }
    }

    /// One term switches parallel writes on, the next one off, and a unit restarts.
    pub fn wide_switched_twice() -> Scope {
        Scope {
            writes: parallel_in(1..2),
            terms: 3,
            restarts: 1,
            losses: 1,
            ..Scope::mixed()
        }
    }

    /// A spare and two positions.
    pub fn wide_healing() -> Scope {
        Scope {
            positions: 2,
            ..Scope::parallel_healing()
        }
    }

    /// A spare that may stand alone for a whole term.
    pub fn wide_survivor() -> Scope {
        Scope {
            terms: 4,
            ..Scope::parallel_healing()
        }
    }

    /// Slices under two term changes.
    pub fn wide_slices() -> Scope {
        Scope {
            positions: 4,
            terms: 3,
            late_seals: false,
            ..Scope::parallel_slice()
        }
    }

    /// Three units and two term changes.
    pub fn wide_three_units() -> Scope {
        Scope {
            terms: 3,
            ..Scope::parallel_of_three()
        }
    }

    /// All faults and all clients at once: too much to explore, and enough for random walks.
    pub fn everything() -> Scope {
        Scope {
            chain: 3,
            spares: 1,
            positions: 4,
            terms: 4,
            writers: vec![
                vec![Append::InStream, Append::InStream],
                vec![Append::InStream],
            ],
            proposers: 2,
            resolves: 1,
            restarts: 2,
            losses: 2,
            sequencer_restarts: 1,
            trims: 2,
            copies: 2,
            full: 2,
            seal_sequencer: true,
            ..Scope::parallel()
        }
    }

    /// The same, with parallel writes in every other term.
    pub fn everything_switched() -> Scope {
        Scope {
            duplicates: 1,
            writes: Writes::Parallel {
                terms: [1, 3].into_iter().collect(),
            },
            ..Scope::everything()
        }
    }
}

fn parallel_in(terms: std::ops::Range<Term>) -> Writes {
    Writes::Parallel {
        terms: Bits::range(terms.start, terms.end),
    }
}
