//! The positions of untrusted writers that are not known to hold records (VOUCH-6). Pure.
//!
//! Readers must fill and pass every position that stays unused. So each writer has an allowance.
//! A token counts against it until an audit finds its records on the units, or for a minute.

use std::collections::BTreeMap;

use milonga_wire::{Position, Refusal, ServerName, Span, Term};

/// The positions that the clients of one name may leave unused: eight full batches.
const ALLOWANCE: u64 = 1 << 17;
/// The least cost of a token, since each separate hole makes readers wait.
const TOKEN_COST_MIN: u64 = 16;
/// New costs that lead to an audit. A busy writer's audit ends long before its allowance does.
const AUDIT_COST: u64 = ALLOWANCE / 8;
/// Ticks after which a token is forgiven, and after which its records are overdue.
const FORGIVEN_TICKS: u64 = 60;
const OVERDUE_TICKS: u64 = 2;

/// The accounts of all writers, for one term.
#[derive(Debug, Default)]
pub(crate) struct UnusedPositions {
    term: Term,
    ticks: u64,
    accounts: BTreeMap<ServerName, WriterAccount>,
}

#[derive(Debug, Default)]
struct WriterAccount {
    /// Ascending, each with the tick of its issue.
    tokens: Vec<(Span, u64)>,
    cost: u64,
    /// The part of the cost that is new since the last audit began.
    unaudited: u64,
    /// True if the last audit found half of the allowance overdue.
    is_wasteful: bool,
}

/// The tokens of one writer that the units are asked about.
#[derive(Debug)]
pub(crate) struct TokenAudit {
    pub(crate) term: Term,
    pub(crate) spans: Vec<Span>,
    writer: ServerName,
}

impl UnusedPositions {
    /// Checks that `writer` may get another token in `term`.
    pub(crate) fn check(&mut self, writer: &ServerName, term: Term) -> Result<(), Refusal> {
        match self.accounts.get_mut(writer) {
            Some(account) if term == self.term && account.cost >= ALLOWANCE => {
                if !account.is_wasteful {
                    account.unaudited = account.cost;
                }
                Err(Refusal::UnusedPositions {
                    client: writer.clone(),
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Counts a token.
    pub(crate) fn charge(&mut self, writer: &ServerName, term: Term, span: Span) {
        if std::mem::replace(&mut self.term, term) != term {
            self.accounts.clear();
        }
        let account = self.accounts.entry(writer.clone()).or_default();
        account.tokens.push((span, self.ticks));
        account.cost += cost_of(span);
        account.unaudited += cost_of(span);
    }

    /// Notes that about a second has passed.
    pub(crate) fn tick(&mut self) {
        self.ticks += 1;
        self.accounts.retain(|_, account| {
            account.retain(|_, issued| self.ticks - issued < FORGIVEN_TICKS);
            account.unaudited = account.cost;
            account.cost > 0
        });
    }

    /// True if an audit of `writer` is due.
    pub(crate) fn needs_audit(&self, writer: &ServerName) -> bool {
        self.accounts
            .get(writer)
            .is_some_and(|it| it.unaudited >= AUDIT_COST)
    }

    /// The audits that are due.
    pub(crate) fn begin_audits(&mut self) -> Vec<TokenAudit> {
        let due = self
            .accounts
            .iter_mut()
            .filter(|(_, it)| it.unaudited >= AUDIT_COST);
        due.map(|(writer, account)| {
            account.unaudited = 0;
            let mut spans = vec![];
            account
                .tokens
                .iter()
                .for_each(|(span, _)| span.add_to(&mut spans));
            TokenAudit {
                term: self.term,
                spans,
                writer: writer.clone(),
            }
        })
        .collect()
    }

    /// Releases the tokens of `audit` that have no position in `unused`.
    pub(crate) fn finish_audit(&mut self, audit: &TokenAudit, mut unused: Vec<Span>) {
        let Some(account) = self
            .accounts
            .get_mut(&audit.writer)
            .filter(|_| audit.term == self.term)
        else {
            return;
        };

        unused.sort_unstable();
        let end = audit.spans.last().map_or(Position::FIRST, |span| span.end);
        account.retain(|token, _| {
            let next = unused.get(unused.partition_point(|span| span.end <= token.start));
            token.start >= end || next.is_some_and(|span| span.start < token.end)
        });

        let overdue = account
            .tokens
            .iter()
            .filter(|(_, issued)| self.ticks - issued >= OVERDUE_TICKS);
        account.is_wasteful = overdue.map(|(span, _)| cost_of(*span)).sum::<u64>() >= ALLOWANCE / 2;
    }

    /// The writers that `cluster status` names.
    pub(crate) fn wasteful_writers(&self) -> Vec<ServerName> {
        let wasteful = self.accounts.iter().filter(|(_, it)| it.is_wasteful);
        wasteful.map(|(writer, _)| writer.clone()).collect()
    }
}

impl WriterAccount {
    fn retain(&mut self, keeps: impl Fn(Span, u64) -> bool) {
        self.tokens.retain(|(span, issued)| keeps(*span, *issued));
        self.cost = self.tokens.iter().map(|(span, _)| cost_of(*span)).sum();
        self.is_wasteful &= self.cost >= ALLOWANCE / 2;
    }
}

fn cost_of(token: Span) -> u64 {
    token.len().max(TOKEN_COST_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: Term = Term(1);

    fn batch(number: u64) -> Span {
        Span::new(
            Position(number * AUDIT_COST),
            Position((number + 1) * AUDIT_COST),
        )
    }

    #[test]
    fn a_writer_of_holes_is_refused_and_named_for_a_minute() {
        let [writer, other]: [ServerName; 2] = ["a", "b"].map(|it| it.parse().unwrap());
        let mut table = UnusedPositions::default();
        (0..8).for_each(|number| table.charge(&writer, TERM, batch(number)));

        for tick in 0..FORGIVEN_TICKS {
            for audit in table.begin_audits() {
                table.finish_audit(&audit, audit.spans.clone());
            }
            assert!(table.check(&writer, TERM).is_err());
            assert_eq!(table.check(&other, TERM), Ok(()));
            assert_eq!(
                table.wasteful_writers().contains(&writer),
                tick >= OVERDUE_TICKS
            );
            table.tick();
        }

        assert_eq!(table.check(&writer, TERM), Ok(()));
        assert_eq!(table.wasteful_writers(), []);
    }

    #[test]
    fn an_audit_releases_only_whole_tokens_that_it_asked_about() {
        let writer: ServerName = "a".parse().unwrap();
        let mut table = UnusedPositions::default();
        (0..3).for_each(|number| table.charge(&writer, TERM, batch(number)));
        let audit = table.begin_audits().remove(0);
        table.charge(&writer, TERM, batch(3));

        table.finish_audit(&audit, vec![Span::one(batch(1).start)]);

        assert_eq!(table.begin_audits()[0].spans, [batch(1), batch(3)]);
    }
}
