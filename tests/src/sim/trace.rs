//! The trace of a run, folded into one hash (SIM-1).

use std::collections::BTreeMap;
use std::io::Write as _;

/// A hash of every line of a run, and counters of its events.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    lines: u64,
    print: bool,
    counters: BTreeMap<&'static str, u64>,
    /// One message head of each kind, if the scenario wants samples.
    samples: Option<BTreeMap<String, Vec<u8>>>,
}

/// Maximum number of samples.
const SAMPLES_MAX: usize = 256;

impl Trace {
    /// Makes an empty trace. With `print`, every line goes to the standard output as well.
    pub fn new(print: bool) -> Self {
        Self {
            hash: 0xcbf2_9ce4_8422_2325,
            lines: 0,
            print,
            counters: BTreeMap::new(),
            samples: None,
        }
    }

    /// Keeps one message head of each kind from now on.
    pub fn keep_samples(&mut self) {
        self.samples = Some(BTreeMap::new());
    }

    /// Keeps `bytes` as the sample of `kind`, if samples are wanted and there is none yet.
    pub fn sample(&mut self, kind: &str, bytes: &[u8]) {
        if let Some(samples) = self.samples.as_mut().filter(|all| all.len() < SAMPLES_MAX) {
            samples
                .entry(kind.to_owned())
                .or_insert_with(|| bytes.to_vec());
        }
    }

    /// Samples by kind.
    pub fn samples(&self) -> BTreeMap<String, Vec<u8>> {
        self.samples.clone().unwrap_or_default()
    }

    /// Adds a line at `at_us` of virtual time. `bytes` are hashed with it and not printed.
    pub fn line(&mut self, at_us: u64, text: &str, bytes: &[u8]) {
        self.lines += 1;
        self.hidden(at_us, &[text.as_bytes(), bytes]);
        if self.samples.is_some() && !bytes.is_empty() {
            let (_, kind) = text.split_once(" -> ").unwrap_or_default();
            self.sample(&kind.replace(|c: char| c.is_ascii_digit(), ""), bytes);
        }
        if self.print {
            let seconds = at_us / 1_000_000;
            let rest = at_us % 1_000_000;
            // A closed pipe must not change the run.
            let _ = writeln!(std::io::stdout(), "{seconds:6}.{rest:06} {text}");
        }
    }

    /// Hashes an event that is too frequent to be printed.
    pub fn hidden(&mut self, at_us: u64, fields: &[&[u8]]) {
        self.mix(at_us);
        for field in fields {
            let (words, rest) = field.as_chunks();
            words
                .iter()
                .for_each(|word| self.mix(u64::from_le_bytes(*word)));
            rest.iter().for_each(|byte| self.mix(u64::from(*byte)));
        }
    }

    /// FNV-1a with words instead of bytes, turned so that high bits reach the low ones.
    fn mix(&mut self, word: u64) {
        self.hash = (self.hash ^ word)
            .wrapping_mul(0x0100_0000_01b3)
            .rotate_left(29);
    }

    /// Increments the counter `what`.
    pub fn count(&mut self, what: &'static str) {
        self.add(what, 1);
    }

    /// Adds `times` to the counter `what`.
    pub fn add(&mut self, what: &'static str, times: u64) {
        *self.counters.entry(what).or_default() += times;
    }

    /// Hash of all lines so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Number of lines.
    pub fn lines(&self) -> u64 {
        self.lines
    }

    /// Counted events.
    pub fn counters(&self) -> &BTreeMap<&'static str, u64> {
        &self.counters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SIM-1 needs a hash that depends on time, text, bytes and order.
    #[test]
    fn every_part_of_a_line_changes_the_hash() {
        let hash = |lines: &[(u64, &str, &[u8])]| {
            let mut trace = Trace::new(false);
            for (at, text, bytes) in lines {
                trace.line(*at, text, bytes);
            }
            trace.hash()
        };
        let base = hash(&[(1, "a", &[1]), (2, "b", &[2])]);

        assert_eq!(base, hash(&[(1, "a", &[1]), (2, "b", &[2])]));
        for other in [
            hash(&[(2, "b", &[2]), (1, "a", &[1])]),
            hash(&[(1, "a", &[1]), (3, "b", &[2])]),
            hash(&[(1, "a", &[1]), (2, "c", &[2])]),
            hash(&[(1, "a", &[1]), (2, "b", &[3])]),
        ] {
            assert_ne!(base, other);
        }
    }
}
