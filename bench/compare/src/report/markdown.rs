//! Generates the Markdown report, docs/benchmarks/engine.md, from the recorded results.
//!
//! Prose and commands are wrapped at `WIDTH` columns. Tables are not wrapped.

use super::large::{FIGURES, recorded_values};
use super::{
    Results, Summary, abbreviate, decimal, recorded_workloads, space_amplification,
    write_amplification,
};
use crate::data::ValueKind;
use crate::engines;
use crate::large::{self, Phase};
use crate::measure::Measurement;
use crate::workload::{BlobThreshold, Config, Kind, Workload};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

const WIDTH: usize = 100;
const MIB: f64 = (1 << 20) as f64;

/// A cost or latency derived from a measurement. Lower is better, and 0 means not measured.
#[derive(Clone, Copy)]
struct Metric {
    name: &'static str,
    value: fn(&Measurement) -> f64,
}

const LATENCIES: [Metric; 5] = [
    Metric { name: "p50 (µs)", value: |m| m.latency.p50 as f64 / 1e3 },
    Metric { name: "p99 (µs)", value: |m| m.latency.p99 as f64 / 1e3 },
    Metric { name: "p99.9 (µs)", value: |m| m.latency.p999 as f64 / 1e3 },
    Metric { name: "p99.99 (µs)", value: |m| m.latency.p9999 as f64 / 1e3 },
    Metric { name: "Max (µs)", value: |m| m.latency.max as f64 / 1e3 },
];
const CPU: Metric =
    Metric { name: "CPU (µs/op)", value: |m| m.cpu_secs * 1e6 / m.ops.max(1) as f64 };
const WRITE_AMPLIFICATION: Metric = Metric {
    name: "Write amplification",
    value: |m| if m.user_bytes > 0 { write_amplification(m) } else { 0.0 },
};
const SPACE_AMPLIFICATION: Metric =
    Metric { name: "Space amplification", value: space_amplification };
const PEAK_RSS: Metric = Metric { name: "Peak RSS (MiB)", value: |m| m.rss_bytes as f64 / MIB };

/// Writes the report to `path`, with relative links to the images in the directory `charts`.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write(results: &Results, path: &Path, charts: &Path) -> Result<(), String> {
    let absolute = |path: &Path| {
        std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))
    };
    let mut directory = absolute(path)?;
    directory.pop();
    let charts = relative_path(&directory, &absolute(charts)?);
    super::write(path, &render(results, &charts))
}

/// Returns the path that leads from the directory `from` to `to`. Both must be absolute.
fn relative_path(from: &Path, to: &Path) -> PathBuf {
    let shared = from.components().zip(to.components()).take_while(|(a, b)| a == b).count();
    let up = from.components().skip(shared).map(|_| Component::ParentDir);
    up.chain(to.components().skip(shared)).collect()
}

fn render(results: &Results, charts: &Path) -> String {
    let all = recorded_workloads(results);
    let (baselines, workloads): (Vec<_>, Vec<_>) = all.into_iter().partition(Workload::is_device);
    // The sustained overwrite has its own section, so the other tables omit it.
    let short: Vec<Workload> =
        workloads.iter().copied().filter(|workload| workload.kind != Kind::OverwriteLong).collect();
    let mut page = Page::default();
    introduction(&mut page);
    large_values(&mut page, results);
    throughput(&mut page, results, &short, charts);
    if let Some(long) = workloads.iter().find(|workload| workload.kind == Kind::OverwriteLong) {
        sustained_overwrite(&mut page, results, long, charts);
    }
    latency(&mut page, results, &short);
    resource_usage(&mut page, results, &short);
    memory_limit(&mut page, results, &workloads);
    machine_baselines(&mut page, results, &baselines);
    workload_definitions(&mut page, results, &workloads);
    settings(&mut page);
    runs(&mut page, results);
    failures(&mut page, results);
    page.blocks.join("\n\n") + "\n"
}

fn introduction(page: &mut Page) {
    page.paragraph("# Storage engine benchmarks");
    page.paragraph(
        "This page compares Treering's storage engine with RocksDB 11.8.1 (crate `rocksdb` 0.25) \
         and fjall 3.1. `bench/compare` generates it from `bench/results.json`; do not edit it. \
         [Benchmarks](overview.md) explains how to run the comparison, and covers known \
         weaknesses and cluster performance.",
    );
    page.paragraph(
        "Figures are medians of interleaved rounds, with the range in parentheses. Each engine \
         runs in its own process. **Bold** marks a result in which a peer beats Treering, and a \
         dash one that was not measured. The [workloads](#workloads), [settings](#settings), and \
         [machine and commands](#runs) are listed at the end.",
    );
}

fn large_values(page: &mut Page, results: &Results) {
    let kinds = recorded_values(results);
    if kinds.is_empty() {
        return;
    }
    page.paragraph("## Large values");
    page.paragraph(
        "Each round fills a new database with random keys, overwrites as many, settles (flushes \
         and waits for compactions), loads its files into the page cache, reads, and then puts at \
         a fixed rate. Keys are drawn with repetition, so 86% of them exist. Bytes written cover \
         the fill, the overwrite and settling. Disk usage is measured after settling, with the \
         database open. Fixed-rate puts are timed from when each was due. The last column is the \
         factor by which Treering is better than the best peer of the row.",
    );
    let config =
        Config::Large { values: large::JSON_VALUES, blob_threshold: BlobThreshold::Default };
    page.paragraph(&format!(
        "All engines have a {} MiB cache, LZ4, 10-bit filters and 2 background jobs, and read \
         through the page cache. Treering has 3 memtables of 43 MiB and a `memory_limit` of {} \
         MiB, RocksDB has 2 of 64 MiB, and fjall up to 5 of 64 MiB. BlobDB is RocksDB with blob \
         files, garbage collection, a blob cache that shares the block cache, 4 MiB tables and a \
         32 MiB base level. fjall KV is fjall with key-value separation. Both separate values of \
         {} bytes or more.",
        config.cache_bytes() >> 20,
        config.memory_limit() >> 20,
        engines::PEER_BLOB_MIN_BYTES,
    ));
    kinds.into_iter().for_each(|values| large_value_kind(page, results, values));
}

fn large_value_kind(page: &mut Page, results: &Results, values: ValueKind) {
    let fill = Phase::Fill.row(values);
    let has_results = |engine: &&str| !results.rounds(&fill, engine).is_empty();
    let names: Vec<&str> = engines::ALL_NAMES.into_iter().filter(has_results).collect();
    let all_fills = names.iter().flat_map(|engine| results.rounds(&fill, engine));
    let filled = BTreeSet::from_iter(
        all_fills.map(|m| decimal((m.ops * values.bytes() as u64) as f64 / 1e9)),
    );
    let mut text = format!(
        "The fill writes {} GB of values. Commit: {}.",
        Vec::from_iter(filled).join(" or "),
        results.commits(&fill),
    );
    if let Some(rate) = results.offered_per_sec(&Phase::FixedRate.row(values)) {
        text += &format!(" The fixed rate is {} puts per second", abbreviate(rate as f64));
        let overwrite = Phase::Overwrite.row(values);
        let share = large::RATE_PEERS.into_iter().find_map(|peer| {
            let percent = 100.0 * rate as f64 / results.throughput(&overwrite, peer)?.median;
            Some(format!(", {percent:.0}% of {}'s overwrite rate", engines::title(peer)))
        });
        text += &format!("{}.", share.unwrap_or_default());
    }
    page.paragraph(&format!("### {values}"));
    if let ValueKind::Json(_) = values {
        page.paragraph("All documents have the same 30 field names, and random values.");
    }
    page.paragraph(&text);
    let rows = FIGURES.iter().map(|figure| {
        let mut row = vec![figure.name.to_owned()];
        for engine in &names {
            row.push(with_range(figure.summary(results, values, engine), figure.formatter()));
        }
        row.push(figure.lead(results, values).map_or("-".to_owned(), |(peer, lead)| {
            format!("{} ({})", bold_if(lead < 1.0, format!("{lead:.2}x")), engines::title(peer))
        }));
        row
    });
    let mut rounds = vec!["Rounds".to_owned()];
    rounds.extend(names.iter().map(|engine| results.rounds(&fill, engine).len().to_string()));
    rounds.push("-".to_owned());
    let mut header = vec!["Metric"];
    header.extend(names.iter().copied().map(engines::title));
    header.push("vs. best peer");
    page.table(&header, rows.chain([rounds]));
}

fn throughput(page: &mut Page, results: &Results, workloads: &[Workload], charts: &Path) {
    page.paragraph("## Throughput");
    page.image("Throughput relative to RocksDB", &charts.join("ratios.svg"));
    let runs = BTreeSet::from_iter(workloads.iter().map(|workload| {
        let round_count = results.rounds(workload.name, "treering").len();
        format!("{round_count} rounds at commit {}", results.commits(workload.name))
    }));
    let runs = Vec::from_iter(runs).join(" or ");
    page.paragraph(&format!("Operations per second, and ratios of the medians, from {runs}."));
    let rows = workloads.iter().map(|workload| {
        let mut row = vec![format!("`{}`", workload.name)];
        for engine in engines::NAMES {
            row.push(with_range(results.throughput(workload.name, engine), abbreviate));
        }
        for peer in &engines::NAMES[1..] {
            let ratio = results.ratio(workload.name, peer);
            row.push(match ratio.filter(|_| workload.measures_throughput()) {
                Some(ratio) => bold_if(ratio < 1.0, format!("{ratio:.2}x")),
                None => "-".to_owned(),
            });
        }
        row
    });
    page.table(&["Workload", "Treering", "RocksDB", "fjall", "vs. RocksDB", "vs. fjall"], rows);
}

fn sustained_overwrite(page: &mut Page, results: &Results, workload: &Workload, charts: &Path) {
    let name = workload.name;
    let Some(secs) = results.summary(name, "treering", |m| m.secs) else { return };
    page.paragraph("## Sustained overwrite");
    page.paragraph(&format!(
        "`{name}` overwrites random keys in a loaded database for {:.0} s and times every put \
         ({} rounds, commit {}). Each engine writes as fast as it can, so a faster engine puts \
         more load on the machine. Amplification is measured after pending compactions finish. \
         Space amplification is bytes on disk per uncompressed byte of live keys and values.",
        secs.median,
        results.rounds(name, "treering").len(),
        results.commits(name),
    ));
    let mut puts = vec!["Puts per second".to_owned()];
    puts.extend(engines::NAMES.map(|engine| {
        let is_faster = results.ratio(name, engine).is_some_and(|ratio| ratio < 1.0);
        bold_if(is_faster, with_range(results.throughput(name, engine), abbreviate))
    }));
    let costs = [CPU, WRITE_AMPLIFICATION, SPACE_AMPLIFICATION, PEAK_RSS];
    let rows = LATENCIES.into_iter().chain(costs).map(|metric| {
        let cells = compare(results, name, metric, |summary| with_range(Some(summary), decimal));
        [metric.name.to_owned()].into_iter().chain(cells).collect()
    });
    page.table(&["Metric", "Treering", "RocksDB", "fjall"], [puts].into_iter().chain(rows));
    page.image("Put latency during sustained overwrite", &charts.join("latency.svg"));
}

fn latency(page: &mut Page, results: &Results, workloads: &[Workload]) {
    page.paragraph("## Latency");
    page.paragraph(
        "This table and the next list only the workloads in which a peer wins a figure, as \
         Treering / RocksDB / fjall. Cold, synced, fixed-rate and multi-get workloads time every \
         operation, and the others time 1 in 16. A multi-get counts as one operation here. Scans \
         and asynchronous gets are not timed.",
    );
    metric_table(page, results, workloads, &LATENCIES);
}

fn resource_usage(page: &mut Page, results: &Results, workloads: &[Workload]) {
    page.paragraph("## Resource usage");
    page.paragraph(
        "CPU time covers all threads. Write amplification is bytes written to storage per byte of \
         keys and values. It includes the WAL, because Linux counts a page as written when it \
         becomes dirty.",
    );
    metric_table(page, results, workloads, &[CPU, WRITE_AMPLIFICATION, PEAK_RSS]);
}

/// Lists the workloads in which Treering's peak RSS exceeded its memory limit in any round.
fn memory_limit(page: &mut Page, results: &Results, workloads: &[Workload]) {
    let exceeded = workloads.iter().filter_map(|workload| {
        let peak = results.summary(workload.name, "treering", PEAK_RSS.value)?.max;
        let limit = workload.config.memory_limit() as f64 / MIB;
        (peak > limit).then(|| format!("`{}` ({peak:.0} MiB, limit {limit:.0} MiB)", workload.name))
    });
    let exceeded: Vec<String> = exceeded.collect();
    if !exceeded.is_empty() {
        page.paragraph(&format!(
            "Treering's peak RSS exceeded its memory limit in the worst round of {}.",
            exceeded.join(", ")
        ));
    }
}

fn machine_baselines(page: &mut Page, results: &Results, baselines: &[Workload]) {
    if baselines.is_empty() {
        return;
    }
    page.paragraph("## Machine baselines");
    page.paragraph(
        "These workloads use no engine. `device_sync` issues synced 4 KiB writes, and \
         `device_qdN` issues random 4 KiB direct reads at queue depth N. `device_pauses` measures \
         scheduling delays: one thread spins in 1 µs steps while a second computes and a third \
         writes and syncs.",
    );
    let rows = baselines.iter().map(|workload| {
        let throughput = with_range(results.throughput(workload.name, "device"), abbreviate);
        let latencies = LATENCIES.map(|metric| {
            let summary = results.summary(workload.name, "device", metric.value);
            summary.map_or("-".to_owned(), |summary| decimal(summary.median))
        });
        [format!("`{}`", workload.name), throughput].into_iter().chain(latencies).collect()
    });
    let mut header = vec!["Workload", "Operations per second"];
    header.extend(LATENCIES.map(|metric| metric.name));
    page.table(&header, rows);
}

/// Workload descriptions, as (substring of the workload names, label, description).
const DEFINITIONS: &[(&str, &str, &str)] = &[
    ("fill", "`fillrandom`, `fillseq`", "Fill a new database in random or sequential order."),
    ("overwrite", "`overwrite`", "Writes random keys to a loaded database."),
    ("_sync", "`overwrite_sync`", "Writes random keys to a new database and syncs every put."),
    ("_per_s", "`overwrite_100k_per_s`", "Writes at a fixed rate, timed from the scheduled time."),
    ("readrandom", "`readrandom`, `readmissing`", "Get random keys, or keys that do not exist."),
    ("multiread", "`multireadrandom_N`", "Gets N keys per call. Throughput counts keys."),
    ("get_async", "`get_async_N`", "Keeps N gets in flight on one thread."),
    ("seekrandom", "`seekrandom_N`", "Creates a cursor, seeks, and advances N times."),
    ("seekfirst", "`seekfirst*`", "Seeks to the first of 2 M keys, with none or 1 M deleted."),
    ("readseq", "`readseq`, `readreverse`", "Scan the database. Throughput counts entries."),
    ("whilewriting", "`readwhilewriting`", "Counts one thread's gets while another overwrites."),
];

fn workload_definitions(page: &mut Page, results: &Results, workloads: &[Workload]) {
    if workloads.is_empty() {
        return;
    }
    page.paragraph("## Workloads");
    let rows = DEFINITIONS
        .iter()
        .filter(|(pattern, ..)| workloads.iter().any(|workload| workload.name.contains(pattern)))
        .map(|(_, label, description)| vec![(*label).to_owned(), (*description).to_owned()]);
    page.table(&["Workload", "Description"], rows);
    let runs = results.runs_of(|row| large::values_of(row).is_none());
    let durations =
        Vec::from_iter(BTreeSet::from_iter(runs.iter().map(|run| run.secs.to_string())));
    page.paragraph(&format!(
        "Only the `*_threads` workloads measure more than one thread. Fills and `overwrite` issue \
         as many puts as there are keys, and the other short workloads run for {} s. Keys are 16 \
         bytes long. The name's prefix selects the data set; the key counts below apply unless \
         the command overrides them.",
        durations.join(" or "),
    ));
    let data_sets = [
        ("none", "5 M", Config::Tuned),
        ("`cold_`", "10 M", Config::Cold),
        ("`default_`", "1 M", Config::Defaults),
    ];
    let rows = data_sets.map(|(prefix, keys, config)| {
        vec![
            prefix.to_owned(),
            keys.to_owned(),
            format!("{} bytes", config.values().bytes()),
            format!("{} MiB", config.cache_bytes() >> 20),
            config.filter_bits().map_or("none".to_owned(), |bits| format!("{bits} bits per key")),
            format!("{} MiB", config.memory_limit() >> 20),
        ]
    });
    page.table(
        &["Prefix", "Keys", "Values", "Block cache", "Filters", "Treering's `memory_limit`"],
        rows,
    );
    page.paragraph(
        "The data is loaded in random order with repetition, so 63% of the requested keys exist. \
         It is then flushed, and pending compactions finish. Read workloads other than `cold_*` \
         warm the cache with a full scan. Filters and the cache serve some `cold_*` reads in \
         every engine, so throughput can exceed the disk's baseline.",
    );
}

fn settings(page: &mut Page) {
    page.paragraph("## Settings");
    let by_engine = engines::NAMES.map(engines::settings);
    let rows = by_engine[0].iter().enumerate().map(|(index, (name, _))| {
        let values = by_engine.iter().map(|all| all.get(index).map_or("-", |(_, value)| value));
        [*name].into_iter().chain(values).map(str::to_owned).collect()
    });
    page.table(&["Setting", "Treering", "RocksDB", "fjall"], rows);
    page.paragraph(
        "All engines receive the same keys, values and order of operations. Unsynced writes \
         survive a process crash in all three. A Treering round is rejected if it ends with more \
         cached blocks than the peers' caches can hold.",
    );
    page.paragraph(
        "Reads use each engine's fastest public call, without copying, and touch the first and \
         last byte of every returned key and value. fjall has no multi-get, so it issues one get \
         per key.",
    );
    page.paragraph(
        "RocksDB is built as its own Makefile builds it, with `-O3 -march=native` and io_uring. \
         There is no link-time optimization across C++ and Rust. Treering and fjall are built for \
         generic x86-64, and Treering detects CPU features at run time.",
    );
}

/// Lists the runs whose measurements the page shows.
fn runs(page: &mut Page, results: &Results) {
    page.paragraph("## Runs");
    page.paragraph("The engines were interleaved only within a run.");
    let mut listed = BTreeSet::new();
    for run in results.runs_of(|_| true) {
        if !listed.insert(format!("{} {} {}", run.date, run.commit, run.command)) {
            continue;
        }
        let machine = &run.machine;
        page.paragraph(&format!(
            "Measured on {} at commit {}: {}, {} cores, {:.0} GiB of memory, Linux {}, {}.",
            run.date,
            run.commit,
            machine.cpu,
            machine.cores,
            machine.memory_bytes as f64 / (1024.0 * MIB),
            machine.kernel,
            machine.file_system,
        ));
        let commands: Vec<String> = run.command.lines().map(wrap_command).collect();
        page.blocks.push(format!("```sh\n{}\n```", commands.join("\n")));
    }
}

fn failures(page: &mut Page, results: &Results) {
    if results.failures.is_empty() {
        return;
    }
    page.paragraph("## Failures");
    let rows = results.failures.iter().flat_map(|(workload, by_engine)| {
        by_engine.iter().map(move |(engine, error)| {
            let error = error.replace('|', "\\|").replace('\n', " ");
            vec![format!("`{workload}`"), engine.clone(), error]
        })
    });
    page.table(&["Workload", "Engine", "Error"], rows);
}

/// Adds a table with one column per metric, in which each cell lists the medians of all engines.
/// Workloads in which no peer wins any of the metrics are omitted.
fn metric_table(page: &mut Page, results: &Results, workloads: &[Workload], metrics: &[Metric]) {
    let rows = workloads.iter().filter_map(|workload| {
        let cells = metrics.iter().map(|metric| {
            let cells = compare(results, workload.name, *metric, |it| decimal(it.median));
            if cells.iter().all(|cell| cell == "-") { "-".to_owned() } else { cells.join(" / ") }
        });
        let row: Vec<String> = [format!("`{}`", workload.name)].into_iter().chain(cells).collect();
        row[1..].iter().any(|cell| cell.contains("**")).then_some(row)
    });
    let mut header = vec!["Workload"];
    header.extend(metrics.iter().map(|metric| metric.name));
    page.table(&header, rows);
}

/// Formats `metric` for every engine. A peer's cell is bold if its median is lower than Treering's
/// and the difference survives rounding.
fn compare(
    results: &Results,
    workload: &str,
    metric: Metric,
    format: impl Fn(Summary) -> String,
) -> [String; 3] {
    let summaries = engines::NAMES.map(|engine| {
        results.summary(workload, engine, metric.value).filter(|summary| summary.max > 0.0)
    });
    summaries.map(|summary| {
        let Some(summary) = summary else { return "-".to_owned() };
        let is_better = summaries[0].is_some_and(|treering| {
            summary.median < treering.median && decimal(summary.median) != decimal(treering.median)
        });
        bold_if(is_better, format(summary))
    })
}

fn with_range(summary: Option<Summary>, format: fn(f64) -> String) -> String {
    summary.map_or("-".to_owned(), |Summary { median, min, max }| {
        let (median, min, max) = (format(median), format(min), format(max));
        // A range omits the unit if both of its ends have that of the median.
        let unit = median.find(' ').map_or("", |index| &median[index..]);
        match (min.strip_suffix(unit), max.strip_suffix(unit)) {
            (Some(low), Some(high)) => format!("{median} ({low} to {high})"),
            _ => format!("{median} ({min} to {max})"),
        }
    })
}

fn bold_if(is_bold: bool, text: String) -> String {
    if is_bold { format!("**{text}**") } else { text }
}

/// Wraps a shell command with line continuations, after a space or a comma. Continuation lines are
/// not indented, because indentation would split a comma-separated argument.
fn wrap_command(command: &str) -> String {
    wrap(command.split_inclusive([' ', ',']), WIDTH - 1).join("\\\n")
}

/// Concatenates `pieces` into lines of at most `width` characters. A piece is never split.
fn wrap<'a>(pieces: impl Iterator<Item = &'a str>, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for piece in pieces {
        match lines.last_mut() {
            Some(line) if line.chars().count() + piece.chars().count() <= width => *line += piece,
            _ => lines.push(piece.to_owned()),
        }
    }
    lines
}

/// A Markdown page under construction, as blocks that will be separated by blank lines.
#[derive(Default)]
struct Page {
    blocks: Vec<String>,
}

impl Page {
    fn paragraph(&mut self, text: &str) {
        let lines = wrap(text.split_inclusive(' '), WIDTH);
        self.blocks.push(lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n"));
    }

    fn image(&mut self, description: &str, path: &Path) {
        self.blocks.push(format!("![{description}]({})", path.display()));
    }

    fn table(&mut self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        let mut lines = vec![header.join(" | "), vec!["---"; header.len()].join(" | ")];
        lines.extend(rows.into_iter().map(|row| row.join(" | ")));
        self.blocks.push(format!("| {} |", lines.join(" |\n| ")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::sample_results;

    fn assert_contains(text: &str, expected: &str) {
        assert!(text.contains(expected), "{expected:?} is missing from:\n{text}");
    }

    #[test]
    fn report_shows_medians_ratios_and_failures() {
        let text = render(&sample_results(), Path::new("charts"));
        assert_contains(
            &text,
            "| `fillrandom` | 2.00 K (1.00 to 3.00) | 200 (100 to 300) | - | 10.00x | - |",
        );
        assert_contains(&text, "3 rounds at commit abc");
        assert_contains(&text, "| p99.9 (µs) | 1.00 (1.00 to 1.00) | 1.00 (1.00 to 1.00) | - |");
        assert_contains(&text, "| `fillrandom` | fjall | open \\| failed |");
    }

    #[test]
    fn results_in_which_a_peer_wins_are_bold() {
        let mut results = sample_results();
        for (engine, ops, rss_mib) in [("treering", 100, 30), ("rocksdb", 200, 17)] {
            let rss_bytes = rss_mib << 20;
            let measurement = Measurement { ops, secs: 1.0, rss_bytes, ..Measurement::default() };
            results.add("readseq", engine, measurement);
        }
        let text = render(&results, Path::new("charts"));
        assert_contains(&text, "| **0.50x** |");
        assert_contains(&text, "| 30.0 / **17.0** / - |");
    }

    #[test]
    fn large_values_are_compared_with_the_best_peer() {
        let mut results = sample_results();
        for (engine, ops) in [("treering", 300), ("rocksdb", 100), ("blobdb", 400)] {
            let measurement = Measurement { ops, secs: 1.0, ..Measurement::default() };
            results.add(&Phase::Fill.row(ValueKind::Synthetic(4000)), engine, measurement.clone());
            results.add(&Phase::Fill.row(large::JSON_VALUES), engine, measurement);
        }
        let text = render(&results, Path::new("charts"));
        assert_contains(&text, "### Values of 4000 bytes");
        assert_contains(&text, "### JSON documents of 1000 bytes");
        assert_contains(&text, "| 400 (400 to 400) | **0.75x** (BlobDB) |");
    }

    #[test]
    fn prose_and_commands_are_wrapped() {
        let mut results = sample_results();
        let command = format!("compare --workloads {}", ["fillrandom"; 30].join(","));
        results.runs[0].command = command.clone();
        let text = render(&results, Path::new("charts"));
        for line in text.lines().filter(|line| !line.starts_with('|')) {
            assert!(line.chars().count() <= WIDTH, "{line}");
        }
        assert_contains(&text.replace("\\\n", ""), &command);
    }

    #[test]
    fn chart_links_are_relative_to_the_report() {
        let relative = |from, to| relative_path(Path::new(from), Path::new(to));
        assert_eq!(relative("/a/docs", "/a/bench/charts"), Path::new("../bench/charts"));
        assert_eq!(relative("/a", "/a/charts"), Path::new("charts"));
    }
}
