//! Draws the charts of throughput, latency and errors as SVG, with `plotters`.
//!
//! The SVG contains only numbers and fixed labels. Its elements have classes instead of colours, so
//! that one drawing serves the light and the dark theme.

use crate::traffic::{History, SLOT_MS, latency_quantile_s};
use plotters::prelude::*;
use serde_json::{Value, json};
use std::ops::Range;
use treering_dataplane::base::wire::peer::TrafficSample;

/// The number of slots between the left and the right edge of a chart: 5 minutes.
const SPAN_SLOTS: u64 = 150;
/// The size of a drawing in SVG units. The page scales it.
const SIZE: (u32, u32) = (420, 150);
/// The blue values of the colours that represent the classes `grid` and `series-0`.
const GRID_BLUE: u8 = 1;
const SERIES_BLUE: u8 = 2;

type Measure = fn(&TrafficSample) -> Option<f64>;

struct Chart {
    id: &'static str,
    title: &'static str,
    /// "seconds" or "per_second".
    unit: &'static str,
    /// The lowest top of the vertical axis, which keeps noise flat.
    top_min: f64,
    series: &'static [(&'static str, Measure)],
}

const CHARTS: [Chart; 3] = [
    Chart {
        id: "throughput",
        title: "Throughput",
        unit: "per_second",
        top_min: 4.0,
        series: &[("Reads", |it| Some(it.reads_per_s)), ("Writes", |it| Some(it.writes_per_s))],
    },
    Chart {
        id: "latency",
        title: "Latency",
        unit: "seconds",
        top_min: 400e-6,
        series: &[
            ("p50", |it| latency_quantile_s(it, 0.5)),
            ("p99", |it| latency_quantile_s(it, 0.99)),
            ("p99.9", |it| latency_quantile_s(it, 0.999)),
        ],
    },
    Chart {
        id: "errors",
        title: "Errors",
        unit: "per_second",
        top_min: 4.0,
        series: &[
            ("Failed", |it| Some(it.failed_per_s)),
            ("Overloaded", |it| Some(it.rejected_per_s)),
        ],
    },
];

/// Returns the drawings and the values of all charts, up to `last_slot`.
pub(crate) fn render(traffic: &History, last_slot: u64) -> Value {
    let sample = |age| traffic.get(last_slot.checked_sub(age)?);
    let samples: Vec<_> = (0..=SPAN_SLOTS).rev().map(sample).collect();
    let render_chart = |chart: &Chart| {
        let measure = |(_, measure): &(&str, Measure)| -> Vec<Option<f64>> {
            // Rounding shortens the JSON.
            let round = |value: f64| (value * 1e6).round() / 1e6;
            let values = samples.iter().map(|sample| sample.and_then(measure));
            values.map(|value| value.map(round).filter(|it| it.is_finite())).collect()
        };
        let values: Vec<_> = chart.series.iter().map(measure).collect();
        let (svg, plot) = draw(chart, &values)
            .inspect_err(|error| tracing::warn!(%error, "cannot draw a chart of the console"))
            .ok()?;
        let series = chart.series.iter().zip(&values);
        let series = series.map(|((name, _), values)| json!({"name": name, "values": values}));
        Some(json!({
            "id": chart.id,
            "title": chart.title,
            "unit": chart.unit,
            "svg": svg,
            "width": SIZE.0,
            "plot_left": plot.start,
            "plot_right": plot.end,
            "end_ms": last_slot * SLOT_MS,
            "step_ms": SLOT_MS,
            "series": series.collect::<Value>(),
        }))
    };
    CHARTS.iter().filter_map(render_chart).collect()
}

/// Returns the SVG, and the horizontal extent of its plotting area.
fn draw(
    chart: &Chart,
    series: &[Vec<Option<f64>>],
) -> Result<(String, Range<i32>), Box<dyn std::error::Error>> {
    let highest = series.iter().flatten().flatten().fold(chart.top_min, |top, it| top.max(*it));
    let minutes = |index: usize| (index as f64 - SPAN_SLOTS as f64) * SLOT_MS as f64 / 60e3;
    let color = |blue| RGBColor(0, 0, blue);
    let mut svg = String::new();
    let plot = {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let mut context = ChartBuilder::on(&area)
            .margin_top(8)
            .margin_right(14)
            .x_label_area_size(22)
            .y_label_area_size(56)
            .build_cartesian_2d(minutes(0)..0.0, 0.0..highest * 1.1)?;
        context
            .configure_mesh()
            .disable_x_mesh()
            .max_light_lines(0)
            .bold_line_style(color(GRID_BLUE))
            .axis_style(TRANSPARENT)
            .set_all_tick_mark_size(4)
            .x_labels(6)
            .y_labels(5)
            .x_label_formatter(&|minutes| match minutes.round() as i64 {
                0 => "now".to_owned(),
                minutes => format!("−{} min", -minutes),
            })
            .y_label_formatter(&|value| axis_label(chart.unit, *value))
            .draw()?;
        // The first series is drawn last, on top of the others.
        for (number, values) in series.iter().enumerate().rev() {
            let style = color(SERIES_BLUE + number as u8);
            let point = |(index, value): (usize, &Option<f64>)| Some((minutes(index), (*value)?));
            let points: Vec<_> = values.iter().enumerate().map(point).collect();
            for run in points.split(Option::is_none).filter(|run| !run.is_empty()) {
                // A repeated point gives a run of one sample a length, which shows as a dot.
                let run = run.iter().chain(run.last()).flatten().copied();
                context.draw_series(LineSeries::new(run, style))?;
            }
        }
        area.present()?;
        context.plotting_area().get_pixel_range().0
    };
    let stroke = |blue: u8| format!("stroke=\"#0000{blue:02X}\"");
    svg = svg.replace(&stroke(GRID_BLUE), "class=\"grid\"");
    for number in 0..series.len() as u8 {
        svg = svg.replace(&stroke(SERIES_BLUE + number), &format!("class=\"series-{number}\""));
    }
    Ok((svg, plot))
}

fn axis_label(unit: &str, value: f64) -> String {
    let scales: [(f64, &str); 3] = match unit {
        "seconds" => [(1.0, " s"), (1e-3, " ms"), (1e-6, " µs")],
        _ => [(1e6, "M/s"), (1e3, "k/s"), (1.0, "/s")],
    };
    // The ticks are sums of steps, so they can be slightly below a round number.
    match scales.into_iter().find(|(scale, _)| value >= scale * 0.999) {
        Some((scale, suffix)) => format!("{}{suffix}", (value / scale * 100.0).round() / 100.0),
        None => "0".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_samples_break_the_line() {
        let mut traffic = History::default();
        for slot in [990, 991, 995, 1000] {
            traffic.add(&TrafficSample { slot, reads_per_s: 2500.0, ..TrafficSample::default() });
        }
        let charts = render(&traffic, 1000);
        let svg = |chart: usize| charts[chart]["svg"].as_str().unwrap();
        assert_eq!(svg(0).matches("class=\"series-0\"").count(), 3, "{}", svg(0));
        assert!(svg(0).contains("2k/s") && !svg(0).contains("stroke=\"#"), "{}", svg(0));
        assert_eq!(charts[0]["series"][0]["values"][SPAN_SLOTS as usize], 2500.0);
        assert!(!svg(1).contains("series"), "requests without a latency have no percentiles");
    }
}
