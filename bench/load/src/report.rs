//! Reports of benchmarks. Scripts rely on their JSON keys.

use milonga_wire::WriteMode;
use serde::Serialize;

use crate::meter::RoundSample;

/// The result of a benchmark. It serializes to the JSON that `milonga bench -o json` prints.
#[derive(Clone, Debug, Default, Serialize)]
pub struct BenchReport {
    /// Name: `append`, `read`, `follow`, `token`, `kv`, `txn`, `playback` or `baseline`.
    pub(crate) bench: &'static str,
    pub(crate) ops: u64,
    /// Successful operations including those outside the window.
    pub(crate) ops_in_all: u64,
    pub(crate) seconds: f64,
    pub(crate) ops_per_s: f64,
    pub(crate) mb_per_s: f64,
    pub(crate) latency_us: LatencyPercentiles,
    /// CPU time of the client process per operation.
    pub(crate) client_cpu_us: f64,
    /// CPU time of all servers per operation, if each has an admin endpoint at its own address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server_cpu_us: Option<f64>,
    pub(crate) errors: u64,
    /// Median `ops_per_s` relative to that of the baseline.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ratio: Option<f64>,
    /// CPU time of the client process per baseline operation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline_client_cpu_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline_latency_us: Option<LatencyPercentiles>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) chains: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replicas: Option<usize>,
    /// Write mode of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) writes: Option<WriteMode>,
    /// Time of each fsync.
    pub(crate) fsync: &'static str,
    pub(crate) size: u32,
    pub(crate) concurrency: u32,
    pub(crate) clients: u32,
    /// Operations due per second; absent if each followed the one before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) batch: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) streams: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rounds: Vec<RoundResult>,
    /// Reads per unit: their distribution over the replicas.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) units: Vec<UnitReads>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) lines: Vec<BaselineLine>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct RoundResult {
    pub(crate) ops_per_s: f64,
    /// Operations per second of the preceding baseline round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) baseline_ops_per_s: Option<f64>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct UnitReads {
    pub(crate) name: String,
    /// Read requests answered during the benchmark.
    pub(crate) reads: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct BaselineLine {
    /// `ping`, `echo`, `sync` or `path`.
    pub(crate) what: &'static str,
    /// Size of a request or record in bytes.
    pub(crate) size: u32,
    /// Concurrent operations, or records per sync.
    pub(crate) concurrency: u32,
    pub(crate) ops_per_s: f64,
    /// CPU time of the client process per operation; of a sync, per group.
    pub(crate) client_cpu_us: f64,
    /// Latency; of a sync, for the whole group.
    pub(crate) latency_us: LatencyPercentiles,
}

#[derive(Copy, Clone, Debug, Default, Serialize)]
pub(crate) struct LatencyPercentiles {
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) max: f64,
}

impl LatencyPercentiles {
    pub(crate) fn of(sample: &RoundSample) -> Self {
        let at = |quantile| micros(sample.latency.value_at_quantile(quantile));
        Self {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: micros(sample.latency.max()),
        }
    }
}

#[allow(clippy::cast_precision_loss)]
fn micros(nanos: u64) -> f64 {
    (nanos / 100) as f64 / 10.0
}

impl BenchReport {
    pub(crate) fn of(sample: &RoundSample) -> Self {
        Self {
            ops: sample.operations,
            ops_in_all: sample.all,
            seconds: sample.seconds,
            ops_per_s: sample.per_second(),
            latency_us: LatencyPercentiles::of(sample),
            client_cpu_us: sample.cpu_us(),
            errors: sample.errors,
            fsync: "every commit",
            clients: 1,
            ..Self::default()
        }
    }

    pub(crate) fn sized(mut self, size: u32, records: u32) -> Self {
        self.size = size;
        self.mb_per_s = self.ops_per_s * f64::from(size) * f64::from(records) / 1e6;
        self
    }

    /// Formats the report for people.
    pub fn text(&self) -> String {
        let mut lines = vec![];
        if self.ops > 0 {
            let latency = &self.latency_us;
            let servers = self.server_cpu_us;
            let servers = servers.map_or(String::new(), |cpu| format!(", servers {cpu:.2}"));
            lines.push(format!(
                "{}: {:.0} ops/s, {:.1} MB/s; p50 {} µs, p90 {}, p99 {}, p99.9 {}, max {}; {} ops in {:.1} s, {} errors; CPU: client {:.2} µs/op{}",
                self.bench, self.ops_per_s, self.mb_per_s, latency.p50, latency.p90, latency.p99, latency.p999,
                latency.max, self.ops, self.seconds, self.errors, self.client_cpu_us, servers
            ));
        }
        if let (Some(ratio), Some(base)) = (self.ratio, &self.baseline_latency_us) {
            lines.push(format!(
                "{ratio:.2} of the baseline: p50 {} µs, client CPU {:.2} µs/op",
                base.p50,
                self.baseline_client_cpu_us.unwrap_or(0.0)
            ));
        }
        for unit in &self.units {
            lines.push(format!("{}: {} reads", unit.name, unit.reads));
        }
        for line in &self.lines {
            lines.push(format!(
                "{:<11} {:>6} B  c={:<5} {:>10.0} /s   p50 {:>8} µs   p99 {:>8} µs   CPU {:>7.2} µs",
                line.what, line.size, line.concurrency, line.ops_per_s, line.latency_us.p50, line.latency_us.p99,
                line.client_cpu_us
            ));
        }
        lines.join("\n")
    }
}

pub(crate) fn merged(samples: &[RoundSample]) -> RoundSample {
    let empty = RoundSample::empty();
    samples.iter().fold(empty, |mut all, sample| {
        all.operations += sample.operations;
        all.all += sample.all;
        all.errors += sample.errors;
        all.seconds += sample.seconds;
        all.cpu += sample.cpu;
        all.cpu_ends += sample.cpu_ends;
        all.latency
            .add(&sample.latency)
            .expect("both have the same bounds");
        all
    })
}

/// The median: the middle value, or the mean of two.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        count if count % 2 == 1 => sorted[count / 2],
        count => f64::midpoint(sorted[count / 2 - 1], sorted[count / 2]),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hdrhistogram::Histogram;

    use super::*;

    /// A single disturbed round must not decide the ratio.
    #[test]
    fn the_median_ignores_an_outlier_on_either_side() {
        assert_eq!(median(&[]).to_bits(), 0.0_f64.to_bits());
        assert!((median(&[1000.0, 2.0, 3.0]) - 3.0).abs() < f64::EPSILON);
        assert!((median(&[4.0, 2.0, 3.0, 0.1]) - 2.5).abs() < f64::EPSILON);
    }

    #[test]
    fn rounds_add_up_and_keep_their_percentiles() {
        let round = |nanos: u64| {
            let mut latency = Histogram::new_with_bounds(1, 1_000_000_000, 3).unwrap();
            latency.record_n(nanos, 100).unwrap();
            RoundSample {
                operations: 100,
                all: 110,
                errors: 1,
                seconds: 2.0,
                cpu: Duration::from_micros(200),
                cpu_ends: 100,
                latency,
            }
        };
        let report = BenchReport::of(&merged(&[round(1_000_000), round(3_000_000)])).sized(100, 2);

        assert_eq!(
            (report.ops, report.ops_in_all, report.errors),
            (200, 220, 2)
        );
        assert!((report.client_cpu_us - 2.0).abs() < 1e-9);
        assert!((report.ops_per_s - 50.0).abs() < 1e-9);
        assert!((report.mb_per_s - 0.01).abs() < 1e-9);
        assert!((report.latency_us.p50 - 1_000.0).abs() < 2.0);
        assert!((report.latency_us.p99 - 3_000.0).abs() < 5.0);
    }
}
