//! The sequencers of the miniature: a counter and where each stream ends.

use std::collections::BTreeMap;

use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{
    Backpointers, BatchSlice, BootstrapPage, DecidedLayout, Position, Refusal, SequencerReply,
    SequencerRequest, ServerEntry, Stamp, StreamId, StreamLink, StreamTail, Term, Token,
};

use super::layout::LayoutServers;

pub(crate) struct Sequencer {
    pub(crate) server: ServerEntry,
    pub(crate) term: Term,
    /// Posted batches, with the positions that units are told.
    pub(crate) placed: BTreeMap<Stamp, BatchSlice>,
    state: State,
}

enum State {
    Silent(Option<Position>),
    Serving {
        next: Position,
        streams: BTreeMap<StreamId, Backpointers>,
        is_mirror: bool,
    },
}

impl Sequencer {
    pub(crate) fn blank(server: ServerEntry) -> Self {
        Self {
            server,
            term: Term::GENESIS,
            placed: BTreeMap::new(),
            state: State::Silent(None),
        }
    }

    pub(crate) fn forget(&mut self, stream: StreamId) {
        if let State::Serving { streams, .. } = &mut self.state {
            streams.insert(stream, Backpointers::Unknown);
        }
    }

    pub(crate) fn serving(server: ServerEntry, decided: &DecidedLayout) -> Self {
        let state = State::Serving {
            next: decided.layout.open_segment().start,
            streams: BTreeMap::new(),
            is_mirror: decided.layout.settings.is_mirror(),
        };
        Self {
            server,
            term: decided.layout.term,
            placed: BTreeMap::new(),
            state,
        }
    }

    pub(crate) fn counter(&self) -> Option<Position> {
        match &self.state {
            State::Silent(counter) => *counter,
            State::Serving { next, .. } => Some(*next),
        }
    }

    pub(crate) fn serve(
        &mut self,
        term: Term,
        request: SequencerRequest,
        layout: &LayoutServers,
    ) -> Result<SequencerReply, Refusal> {
        match request {
            SequencerRequest::Tokens { count, streams, .. } => {
                let token = self.tokens(term, count, &streams)?;
                Ok(SequencerReply::Token(token))
            }
            SequencerRequest::PlacedTokens {
                stamp,
                streams,
                lengths,
                ..
            } => self.place(term, stamp, &streams, lengths),
            SequencerRequest::End { .. } if layout.accepted_term() > term => {
                Err(Refusal::Unconfirmed { term })
            }
            SequencerRequest::End { streams } | SequencerRequest::Tail { streams } => {
                self.check(term, layout)?;
                let State::Serving {
                    next,
                    streams: known,
                    ..
                } = &self.state
                else {
                    return Err(Refusal::NotBootstrapped { term });
                };
                let link = |stream: &StreamId| StreamLink {
                    stream: *stream,
                    backpointers: before(known, *stream),
                };
                Ok(SequencerReply::End {
                    end: *next,
                    term,
                    streams: streams.iter().map(link).collect(),
                })
            }
            SequencerRequest::Seal => {
                if term < self.term {
                    return Err(self.stale(term, layout));
                }
                self.raise(term);
                let counter = match &self.state {
                    State::Silent(counter) => *counter,
                    State::Serving { next, .. } => Some(*next),
                };
                Ok(SequencerReply::Sealed { counter })
            }
            SequencerRequest::Bootstrap(page) => {
                let BootstrapPage { decided, tails, .. } = *page;
                if term < self.term {
                    return Err(self.stale(term, layout));
                }
                self.raise(term);
                if let State::Silent(_) = &self.state {
                    self.state = State::Serving {
                        next: decided.layout.open_segment().start,
                        streams: tails
                            .into_iter()
                            .map(|tail| (tail.stream, tail.last))
                            .collect(),
                        is_mirror: decided.layout.settings.is_mirror(),
                    };
                }
                Ok(SequencerReply::Bootstrapped { serving: true })
            }
            SequencerRequest::Advance { from, to, streams } => {
                self.check_own(term)?;
                let State::Serving {
                    next,
                    streams: known,
                    is_mirror: true,
                } = &mut self.state
                else {
                    return Err(Refusal::NotBootstrapped { term });
                };
                if from <= *next && *next < to {
                    for StreamTail { stream, last } in streams {
                        let Backpointers::Known(last) = last else {
                            continue;
                        };
                        let new = last.into_iter().filter(|position| *position >= *next);
                        add(known, stream, new.collect());
                    }
                    *next = to;
                }
                Ok(SequencerReply::Advanced { end: *next })
            }
            SequencerRequest::Issued { .. } => Ok(SequencerReply::Issued(None)),
            SequencerRequest::Probe => Ok(SequencerReply::Probed {
                serving: self.term == term && matches!(self.state, State::Serving { .. }),
            }),
        }
    }

    /// Issues positions to a posted batch, once.
    fn place(
        &mut self,
        term: Term,
        stamp: Stamp,
        streams: &[StreamId],
        lengths: Vec<u32>,
    ) -> Result<SequencerReply, Refusal> {
        self.check_own(term)?;
        let earlier = self.placed.get(&stamp).map(token_of);
        let token = match earlier.filter(|token| token.term == term) {
            Some(token) => token,
            None => self.tokens(term, lengths.len() as u32, streams)?,
        };
        let slice = BatchSlice {
            first: token.first,
            term,
            stamp,
            time_ms: token.time_ms,
            run: token.first,
            streams: token.streams.clone(),
            lengths,
        };
        self.placed.insert(stamp, slice);
        Ok(SequencerReply::Token(token))
    }

    fn tokens(&mut self, term: Term, count: u32, asked: &[StreamId]) -> Result<Token, Refusal> {
        // Like a real one that was left out of a change, it may issue in a term that is over: only
        // units know.
        self.check_own(term)?;
        let State::Serving {
            next,
            streams,
            is_mirror,
        } = &mut self.state
        else {
            return Err(Refusal::NotBootstrapped { term });
        };
        if *is_mirror {
            return Err(Refusal::Mirror);
        }
        let first = *next;
        *next = first.plus(u64::from(count));
        let links = asked.iter().map(|stream| {
            let link = StreamLink {
                stream: *stream,
                backpointers: before(streams, *stream),
            };
            let new = (0..u64::from(count)).rev();
            let new = new.map(|index| first.plus(index));
            add(streams, *stream, new.collect());
            link
        });
        let streams = links.collect();
        Ok(Token {
            time_ms: first.0,
            term,
            first,
            count,
            streams,
        })
    }

    fn raise(&mut self, term: Term) {
        if term > self.term {
            let counter = match &self.state {
                State::Silent(counter) => *counter,
                State::Serving { next, .. } => Some(*next),
            };
            self.state = State::Silent(counter);
            self.term = term;
        }
    }

    fn check(&self, term: Term, layout: &LayoutServers) -> Result<(), Refusal> {
        if term < self.term {
            return Err(self.stale(term, layout));
        }
        self.check_own(term)
    }

    fn check_own(&self, term: Term) -> Result<(), Refusal> {
        let (asked, current) = (term, self.term);
        if asked < current {
            return Err(Refusal::StaleTerm {
                asked,
                current,
                newest: None,
            });
        }
        if asked > current {
            return Err(Refusal::FutureTerm { asked, current });
        }
        Ok(())
    }

    fn stale(&self, asked: Term, layout: &LayoutServers) -> Refusal {
        Refusal::StaleTerm {
            asked,
            current: self.term,
            newest: Some(Box::new(layout.newest().clone())),
        }
    }
}

/// Adds positions, newest first, to a stream.
fn add(streams: &mut BTreeMap<StreamId, Backpointers>, stream: StreamId, mut last: Vec<Position>) {
    match before(streams, stream) {
        Backpointers::Known(earlier) => last.extend(earlier),
        Backpointers::Unknown if last.len() < BACKPOINTERS => return,
        Backpointers::Unknown => {}
    }
    last.truncate(BACKPOINTERS);
    streams.insert(stream, Backpointers::Known(last));
}

fn before(streams: &BTreeMap<StreamId, Backpointers>, stream: StreamId) -> Backpointers {
    streams
        .get(&stream)
        .cloned()
        .unwrap_or(Backpointers::Known(vec![]))
}

fn token_of(slice: &BatchSlice) -> Token {
    Token {
        time_ms: slice.time_ms,
        term: slice.term,
        first: slice.first,
        count: slice.lengths.len() as u32,
        streams: slice.streams.clone(),
    }
}
