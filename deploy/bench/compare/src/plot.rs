//! Latency against throughput: a curve for each system, a point for each concurrency.

use std::path::Path;

use anyhow::{Result, anyhow};
use plotters::prelude::*;

use crate::systems::{Kind, Operation};
use crate::{Results, median};

/// Pixels of the plot of one operation.
const SIZE: (u32, u32) = (640, 480);

/// Curve of a system: concurrency, records per second, p50 and p99 in microseconds.
struct Curve {
    kind: Kind,
    points: Vec<(u32, f64, f64, f64)>,
}

/// Draws a plot for each operation that was measured at several concurrencies, side by side.
///
/// # Errors
/// If `file` cannot be written.
pub fn draw(results: &Results, file: &Path) -> Result<()> {
    let operations = [Operation::Append, Operation::Put, Operation::Get];
    let pictures: Vec<(Operation, Vec<Curve>)> = operations
        .into_iter()
        .map(|operation| (operation, curves(results, operation)))
        .filter(|(_, curves)| curves.iter().any(|curve| curve.points.len() > 1))
        .collect();
    let whole = (SIZE.0 * pictures.len() as u32, SIZE.1);
    let root = SVGBackend::new(file, whole).into_drawing_area();
    root.fill(&WHITE).map_err(failed)?;
    for (area, (operation, curves)) in root.split_evenly((1, pictures.len())).iter().zip(&pictures)
    {
        picture(area, *operation, curves).map_err(|error| anyhow!("{error}"))?;
    }
    root.present().map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("the plot cannot be written: {error}")
}

fn curves(results: &Results, operation: Operation) -> Vec<Curve> {
    let mut curves: Vec<Curve> = vec![];
    for ((_, concurrency), systems) in results.iter().filter(|((of, _), _)| *of == operation) {
        for (kind, all) in systems {
            let point = (
                *concurrency,
                median(all, |one| one.per_second),
                median(all, |one| one.p50_us),
                median(all, |one| one.p99_us),
            );
            match curves.iter_mut().find(|curve| curve.kind == *kind) {
                Some(curve) => curve.points.push(point),
                None => curves.push(Curve {
                    kind: *kind,
                    points: vec![point],
                }),
            }
        }
    }
    curves
}

fn picture<B: DrawingBackend>(
    area: &DrawingArea<B, plotters::coord::Shift>,
    operation: Operation,
    curves: &[Curve],
) -> Result<(), DrawingAreaErrorKind<B::ErrorType>> {
    let points = || curves.iter().flat_map(|curve| &curve.points);
    let rates = points().map(|(_, rate, _, _)| *rate);
    let latencies = points().flat_map(|(_, _, p50, p99)| [*p50, *p99]);
    let mut chart = ChartBuilder::on(area)
        .caption(
            format!("{operation:?}: p50 (line) and p99 (dots)"),
            ("sans-serif", 18),
        )
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(60)
        .build_cartesian_2d(range(rates).log_scale(), range(latencies).log_scale())?;
    chart
        .configure_mesh()
        .x_desc("records a second")
        .y_desc("µs")
        .x_label_formatter(&|rate| short(*rate))
        .y_label_formatter(&|latency| short(*latency))
        .light_line_style(TRANSPARENT)
        .draw()?;
    for curve in curves {
        let color = color(curve.kind);
        let line = curve.points.iter().map(|(_, rate, p50, _)| (*rate, *p50));
        chart
            .draw_series(LineSeries::new(line, color.stroke_width(2)).point_size(3))?
            .label(format!("{:?}", curve.kind))
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 16, y)], color.stroke_width(2)));
        chart.draw_series(
            curve
                .points
                .iter()
                .map(|(_, rate, _, p99)| Circle::new((*rate, *p99), 3, color)),
        )?;
        chart.draw_series(curve.points.iter().map(|(concurrency, rate, p50, _)| {
            Text::new(
                format!("c={concurrency}"),
                (*rate, *p50),
                ("sans-serif", 11),
            )
        }))?;
    }
    chart
        .configure_series_labels()
        .background_style(WHITE.mix(0.8))
        .border_style(BLACK)
        .position(SeriesLabelPosition::UpperLeft)
        .draw()
}

/// Range of an axis, with a margin below the least value and above the largest.
fn range(values: impl Iterator<Item = f64>) -> std::ops::Range<f64> {
    let (least, most) = values.fold((f64::MAX, 1.0), |(least, most): (f64, f64), value| {
        (least.min(value), most.max(value))
    });
    least.min(most).max(1.0) * 0.7..most * 1.6
}

fn short(value: f64) -> String {
    match value {
        value if value >= 1e6 => format!("{:.0} M", value / 1e6),
        value if value >= 1e3 => format!("{:.0} k", value / 1e3),
        value => format!("{value:.0}"),
    }
}

fn color(kind: Kind) -> RGBColor {
    match kind {
        Kind::Milonga => RGBColor(200, 30, 60),
        Kind::MilongaEtcd => RGBColor(230, 110, 130),
        Kind::MilongaChain => RGBColor(120, 20, 40),
        Kind::Etcd => RGBColor(40, 90, 200),
        Kind::Redis => RGBColor(230, 140, 20),
        Kind::Nats => RGBColor(20, 150, 110),
        Kind::Zookeeper => RGBColor(110, 80, 160),
        Kind::MilongaKafka => RGBColor(150, 110, 40),
    }
}
