//! Draws faults, outages, throughput and latency over one time axis, as SVG.

use std::fmt::Write as _;
use std::ops::Range;

use maud::{Html, html};

use super::series::{Summary, round_step, slices};
use super::{Availability, Report, Verdict, duration, number};

const WIDTH: f64 = 1040.0;
/// The horizontal extent of the plots. Labels are to their left.
const LEFT: f64 = 150.0;
const RIGHT: f64 = 1020.0;
const ROW: f64 = 20.0;
const CHART: f64 = 140.0;
/// The space above a chart, for its title and legend.
const HEADER: f64 = 44.0;
const MAX_LABEL_CHARS: usize = 22;

/// A bar in a row, with its tooltip.
type Bar = (Range<u64>, String);

struct Row {
    label: String,
    class: &'static str,
    bars: Vec<Bar>,
}

/// Maps times to horizontal positions.
#[derive(Clone, Copy)]
struct Axis {
    length_us: u64,
}

impl Axis {
    fn x(self, at_us: u64) -> f64 {
        let x = LEFT + (RIGHT - LEFT) * at_us.min(self.length_us) as f64 / self.length_us as f64;
        (x * 10.0).round() / 10.0
    }

    /// Even an instant gets a visible width.
    fn width(self, span: &Range<u64>) -> String {
        format!("{:.1}", (self.x(span.end) - self.x(span.start)).max(2.0))
    }
}

pub(super) fn render(report: &Report, availability: &Availability) -> Html {
    let axis = Axis { length_us: report.length_us.max(1) };
    let rows = rows(report, availability);
    let slices = slices(report.checks.iter().flat_map(|check| &check.timings), axis.length_us);
    let throughput_top = rows.len() as f64 * ROW + HEADER;
    let latency_top = throughput_top + CHART + HEADER;
    let bottom = latency_top + CHART;
    let step_us = round_step(axis.length_us, 12);
    html! {
        svg viewBox=(format!("0 0 {WIDTH} {}", bottom + 26.0)) role="img"
            aria-label="Faults, outages, throughput and latency over time" {
            @for at_us in (0..=axis.length_us / step_us).map(|tick| tick * step_us) {
                @for (top, height) in [(0.0, throughput_top - HEADER), (throughput_top, CHART), (latency_top, CHART)] {
                    line.grid x1=(axis.x(at_us)) x2=(axis.x(at_us)) y1=(top) y2=(top + height) {}
                }
                text.middle x=(axis.x(at_us)) y=(bottom + 18.0) { (at_us as f64 / 1e6) " s" }
            }
            @for fault in &report.faults {
                @for top in [throughput_top, latency_top] {
                    rect.shade x=(axis.x(fault.span_us.start)) y=(top) width=(axis.width(&fault.span_us)) height=(CHART) {}
                }
            }
            @for (index, row) in rows.iter().enumerate() {
                g transform=(format!("translate(0 {})", index as f64 * ROW)) { (draw_row(row, axis)) }
            }
            g transform=(format!("translate(0 {throughput_top})")) { (throughput(&slices, axis)) }
            g transform=(format!("translate(0 {latency_top})")) { (latency(&slices)) }
        }
    }
}

fn rows(report: &Report, availability: &Availability) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for fault in &report.faults {
        let bar = (fault.span_us.clone(), format!("{}: {}", fault.name, fault.detail));
        match rows.iter_mut().find(|row| row.label == fault.name) {
            Some(row) => row.bars.push(bar),
            None => rows.push(Row { label: fault.name.clone(), class: "fault", bars: vec![bar] }),
        }
    }
    let changes =
        availability.leader_changes.iter().map(|(at_us, text)| (*at_us..*at_us, text.clone()));
    rows.push(Row { label: "leader changes".to_owned(), class: "leader", bars: changes.collect() });
    let outages = availability.outages.iter().map(|(span, affected)| {
        let length = duration(span.end - span.start);
        (span.clone(), format!("{} of {} groups, {length}", affected.len(), availability.groups))
    });
    rows.push(Row {
        label: "writes unavailable".to_owned(),
        class: "outage",
        bars: outages.collect(),
    });
    for check in &report.checks {
        if let Verdict::NotLinearizable(example) = &check.verdict
            && let Some(last) = example.operations.last()
        {
            let bars = vec![(last.invoked_us..last.invoked_us, example.key.clone())];
            rows.push(Row { label: "counterexample".to_owned(), class: "violation", bars });
        }
    }
    rows
}

fn draw_row(row: &Row, axis: Axis) -> Html {
    let mut label: String = row.label.chars().take(MAX_LABEL_CHARS).collect();
    if label.len() < row.label.len() {
        label.push('…');
    }
    html! {
        text.end.label x=(LEFT - 8.0) y="14" { (label) title { (row.label) } }
        line.grid x1=(LEFT) x2=(RIGHT) y1=(ROW) y2=(ROW) {}
        @for (span, tooltip) in &row.bars {
            rect class=(row.class) x=(axis.x(span.start)) y="4" width=(axis.width(span)) height="13" rx="1" {
                title { (tooltip) ", at " (duration(span.start)) }
            }
        }
    }
}

/// Draws a chart's title, its legend, and grid lines at the given shares of its height.
fn frame(
    title: &str,
    legend: [(&str, &str); 3],
    ticks: impl Iterator<Item = (f64, String)>,
) -> Html {
    html! {
        text.heading x=(LEFT) y="-12" { (title) }
        @for (index, (class, name)) in legend.into_iter().enumerate() {
            @let x = RIGHT - 300.0 + 105.0 * index as f64;
            rect class=(class) x=(x) y="-21" width="10" height="10" {}
            text x=(x + 15.0) y="-12" { (name) }
        }
        @for (share, label) in ticks {
            @let y = (CHART * (1.0 - share)).round();
            line.grid x1=(LEFT) x2=(RIGHT) y1=(y) y2=(y) {}
            text.end x=(LEFT - 8.0) y=(y + 4.0) { (label) }
        }
    }
}

/// The left edge of a slice, where `index` may be fractional.
fn slice_x(index: f64, slices: &[Summary]) -> f64 {
    LEFT + (RIGHT - LEFT) * index / slices.len() as f64
}

fn throughput(slices: &[Summary], axis: Axis) -> Html {
    // Each layer includes the ones in front of it.
    let layers = |slice: &Summary| {
        let counts = slice.counts;
        [counts.total(), counts.succeeded + counts.failed, counts.succeeded]
            .map(|count| count * 1_000_000 * slices.len() as u64 / axis.length_us)
    };
    let peak = slices.iter().map(|slice| layers(slice)[0]).max().unwrap_or(0).max(1);
    let step = round_step(peak, 4);
    let steps = peak.div_ceil(step);
    let area = |layer: usize| {
        let mut path = format!("M{LEFT} {CHART}");
        for (index, slice) in slices.iter().enumerate() {
            let y = CHART * (1.0 - layers(slice)[layer] as f64 / (steps * step) as f64);
            let _ = write!(path, "V{y:.1}H{:.1}", slice_x(index as f64 + 1.0, slices));
        }
        format!("{path}V{CHART}Z")
    };
    let legend = [("ok", "succeeded"), ("refused", "not applied"), ("unknown", "unknown")];
    let ticks = (0..=steps).map(|tick| (tick as f64 / steps as f64, number(tick * step)));
    html! {
        (frame("Throughput, operations per second", legend, ticks))
        @for (layer, (class, _)) in legend.iter().rev().enumerate() {
            path class=(class) d=(area(layer)) {}
        }
    }
}

fn latency(slices: &[Summary]) -> Html {
    let all = |percent| slices.iter().filter_map(move |slice| slice.percentile_us(percent));
    let low = all(50).min().unwrap_or(1_000).max(1).ilog10();
    let high = all(100).max().unwrap_or(1_000).max(1).ilog10() + 1;
    let share = |us: u64| ((us.max(1) as f64).log10() - f64::from(low)) / f64::from(high - low);
    let line = |percent| {
        // A slice without a successful operation interrupts the line.
        let (mut path, mut is_drawing) = (String::new(), false);
        for (index, slice) in slices.iter().enumerate() {
            let point = slice.percentile_us(percent);
            if let Some(us) = point {
                let (x, y) = (slice_x(index as f64 + 0.5, slices), CHART * (1.0 - share(us)));
                let _ = write!(path, "{}{x:.1} {y:.1}h0", if is_drawing { 'L' } else { 'M' });
            }
            is_drawing = point.is_some();
        }
        path
    };
    let legend = [("p50", "median"), ("p99", "p99"), ("max", "maximum")];
    let ticks = (low..=high).map(|power| 10_u64.pow(power)).map(|us| (share(us), duration(us)));
    html! {
        (frame("Latency of successful operations", legend, ticks))
        @for ((class, _), percent) in legend.iter().zip([50, 99, 100]).rev() {
            path class={ "line " (class) } d=(line(percent)) {}
        }
    }
}
