//! Draws the SVG charts: relative throughput per workload, and put latency in `overwrite_long`.

use super::{Results, recorded_workloads};
use crate::engines;
use plotters::prelude::*;
use std::path::Path;

const COLOURS: [RGBColor; 3] =
    [RGBColor(46, 125, 50), RGBColor(69, 90, 160), RGBColor(200, 120, 40)];

/// Writes `ratios.svg` to `directory`, and `latency.svg` if `overwrite_long` was run.
///
/// # Errors
/// Fails if a file cannot be written.
pub(crate) fn write(results: &Results, directory: &Path) -> Result<(), String> {
    let describe = |error: &dyn std::fmt::Display| format!("{}: {error}", directory.display());
    std::fs::create_dir_all(directory).map_err(|error| describe(&error))?;
    draw_ratios(results, &directory.join("ratios.svg")).map_err(|error| describe(&error))?;
    if !results.rounds("overwrite_long", "treering").is_empty() {
        draw_latency(results, &directory.join("latency.svg")).map_err(|error| describe(&error))?;
    }
    Ok(())
}

type DrawResult = Result<(), Box<dyn std::error::Error>>;

fn draw_ratios(results: &Results, path: &Path) -> DrawResult {
    let workloads = recorded_workloads(results);
    let bars: Vec<(&str, f64, Option<f64>)> = workloads
        .iter()
        .filter(|workload| workload.measures_throughput())
        .filter_map(|workload| {
            let ratio = results.ratio(workload.name, "rocksdb")?;
            let fjall = results.throughput(workload.name, "fjall");
            let rocks = results.throughput(workload.name, "rocksdb")?;
            Some((workload.name, ratio, fjall.map(|fjall| fjall.median / rocks.median)))
        })
        .collect();
    let height = 90 + 26 * bars.len() as u32;
    let area = SVGBackend::new(path, (900, height)).into_drawing_area();
    area.fill(&WHITE)?;
    let max = bars.iter().map(|(_, ratio, _)| *ratio).fold(4.0, f64::max) * 1.3;
    let min = bars.iter().filter_map(|(_, _, fjall)| *fjall).fold(0.5, f64::min) * 0.8;
    let mut chart = ChartBuilder::on(&area)
        .caption("Throughput relative to RocksDB", ("sans-serif", 20))
        .margin(10)
        .x_label_area_size(30)
        .y_label_area_size(210)
        .build_cartesian_2d((min..max).log_scale(), 0.0..bars.len() as f64)?;
    let label = |at: &f64| {
        let index = bars.len() as f64 - at - 0.5;
        let is_middle = (index - index.round()).abs() < 0.01 && index >= -0.01;
        let name = is_middle.then(|| bars.get(index.round() as usize)).flatten();
        name.map_or(String::new(), |(name, ..)| (*name).to_owned())
    };
    chart
        .configure_mesh()
        .disable_y_mesh()
        .disable_y_axis()
        .y_labels(0)
        .y_label_formatter(&label)
        .x_label_formatter(&|x| format!("{x:.1}x"))
        .draw()?;
    let name_style = ("sans-serif", 14).into_font().color(&BLACK);
    for (index, (name, ratio, fjall)) in bars.iter().enumerate() {
        let top = (bars.len() - index) as f64;
        let bar = |low: f64, high: f64, value: f64, colour: RGBColor| {
            Rectangle::new([(1.0, top - high), (value, top - low)], colour.filled())
        };
        chart.draw_series([bar(0.15, 0.6, *ratio, COLOURS[0])])?;
        if let Some(fjall) = fjall {
            chart.draw_series([bar(0.62, 0.85, *fjall, COLOURS[2])])?;
        }
        let text = Text::new(format!("{ratio:.1}"), (ratio * 1.02, top - 0.15), name_style.clone());
        chart.draw_series([text])?;
        let (x, y) = chart.backend_coord(&(min, top - 0.2));
        area.draw(&Text::new((*name).to_owned(), (x - 205, y), name_style.clone()))?;
    }
    chart.draw_series(LineSeries::new([(1.0, 0.0), (1.0, bars.len() as f64)], &COLOURS[1]))?;
    let legend = "green: Treering   orange: fjall   blue line: RocksDB";
    area.draw(&Text::new(legend, (230, height as i32 - 18), name_style))?;
    area.present()?;
    Ok(())
}

fn draw_latency(results: &Results, path: &Path) -> DrawResult {
    let area = SVGBackend::new(path, (900, 420)).into_drawing_area();
    area.fill(&WHITE)?;
    let names = ["p50", "p99", "p99.9", "p99.99", "max"];
    let lines: Vec<(usize, Vec<f64>)> = engines::NAMES
        .iter()
        .enumerate()
        .filter_map(|(index, engine)| {
            let median_us = |metric: fn(&crate::measure::Latency) -> u64| {
                let summary =
                    results.summary("overwrite_long", engine, |m| metric(&m.latency) as f64 / 1e3);
                summary.map(|summary| summary.median.max(0.1))
            };
            let points = [
                median_us(|l| l.p50),
                median_us(|l| l.p99),
                median_us(|l| l.p999),
                median_us(|l| l.p9999),
                median_us(|l| l.max),
            ];
            Some((index, points.into_iter().collect::<Option<Vec<f64>>>()?))
        })
        .collect();
    let max = lines.iter().flat_map(|(_, line)| line).fold(10.0_f64, |a, b| a.max(*b)) * 2.0;
    let mut chart = ChartBuilder::on(&area)
        .caption("Put latency during sustained overwrite (µs)", ("sans-serif", 20))
        .margin(10)
        .x_label_area_size(30)
        .y_label_area_size(70)
        .build_cartesian_2d(-0.2..4.2, (0.1..max).log_scale())?;
    chart
        .configure_mesh()
        .x_labels(5)
        .x_label_formatter(&|x: &f64| {
            let index = x.round();
            let near = (x - index).abs() < 0.01 && index >= 0.0;
            near.then(|| names.get(index as usize)).flatten().copied().unwrap_or("").to_owned()
        })
        .draw()?;
    for (index, line) in &lines {
        let colour = COLOURS[*index];
        let points = line.iter().enumerate().map(|(at, value)| (at as f64, *value));
        chart
            .draw_series(LineSeries::new(points.clone(), colour.stroke_width(2)))?
            .label(engines::NAMES[*index])
            .legend(move |(x, y)| Rectangle::new([(x, y - 4), (x + 12, y + 4)], colour.filled()));
        chart.draw_series(points.map(|at| Circle::new(at, 4, colour.filled())))?;
    }
    chart.configure_series_labels().border_style(BLACK).background_style(WHITE).draw()?;
    area.present()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::sample_results;

    #[test]
    fn charts_are_drawn_from_partial_results() {
        let directory = std::env::temp_dir().join(format!("compare-chart-{}", std::process::id()));
        write(&sample_results(), &directory).unwrap();
        let text = std::fs::read_to_string(directory.join("ratios.svg")).unwrap();
        assert!(text.contains("fillrandom"), "{text}");
        std::fs::remove_dir_all(directory).unwrap();
    }
}
