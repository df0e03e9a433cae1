//! Reads and updates `fuzz/results.txt`, which holds the latest result line for each suite, fuzz
//! target and planted bug (a deliberate defect for mutation testing).
//!
//! A recorded line is the run's result line, followed by `commit=` and `machine=` fields. Its
//! `row=` field is the suite number.

#![allow(
    clippy::disallowed_methods,
    reason = "the test runner's own files do not go through the engine's `Disk`"
)]

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The `key=value` pairs of a result line.
pub type Fields = BTreeMap<String, String>;

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../results.txt")
}

/// Splits a line into its fields.
pub fn fields(line: &str) -> Fields {
    let pairs = line.split_whitespace().filter_map(|word| word.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Returns the subject of a line: a suite, fuzz target or planted bug. The file is sorted by this
/// key and holds one line per key.
fn subject_key(line: &str) -> (String, u32, String) {
    let fields = fields(line);
    let get = |name: &str| fields.get(name).cloned().unwrap_or_default();
    match fields.get("planted") {
        Some(name) => ("planted".to_owned(), 0, name.clone()),
        None => (String::new(), get("row").parse().unwrap_or(0), get("target") + &get("part")),
    }
}

/// Returns all recorded lines, or none if the file does not exist.
///
/// # Errors
/// Returns an I/O error if the file cannot be read.
pub fn lines() -> io::Result<Vec<String>> {
    match fs::read_to_string(path()) {
        Ok(text) => Ok(text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Records `line` with the current commit and machine, replacing any line with the same subject.
///
/// # Errors
/// Returns an I/O error if the file cannot be read or written.
pub fn record(line: &str) -> io::Result<()> {
    let line = format!("{line} commit={} machine={}", current_commit(), machine_description());
    let mut recorded_lines = lines()?;
    recorded_lines.retain(|old| subject_key(old) != subject_key(&line));
    recorded_lines.push(line);
    recorded_lines.sort_by_cached_key(|line| subject_key(line));
    fs::write(path(), recorded_lines.join("\n") + "\n")
}

/// Returns the current commit's short hash, followed by `+` if the working tree has changes other
/// than to the files that `hunt` writes.
fn current_commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git")
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .args(arguments)
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) else { return "unknown".to_owned() };
    let sources =
        [":/", ":!/fuzz/results.txt", ":!/docs/internals/test-results.md", ":!/fuzz/hunt/seeds"];
    let changes = git(&[&["status", "--porcelain", "--"], &sources[..]].concat());
    let is_clean = changes.is_some_and(|changes| changes.is_empty());
    if is_clean { commit } else { commit + "+" }
}

/// Describes the CPU, core count, memory and kernel, with underscores instead of spaces.
fn machine_description() -> String {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name));
        line.and_then(|line| line.split_once(':')).map(|(_, value)| value.trim().to_owned())
    };
    let model = field(&read("/proc/cpuinfo"), "model name").unwrap_or_else(|| "unknown".to_owned());
    let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
    let kilobytes: u64 = memory.trim_end_matches(" kB").parse().unwrap_or(0);
    let kernel = read("/proc/sys/kernel/osrelease");
    let kernel = kernel.trim().split('-').next().unwrap_or_default().to_owned();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let gibibytes = kilobytes.div_ceil(1 << 20);
    format!("{model},_{cores}_cores,_{gibibytes}_GiB,_Linux_{kernel}").replace(' ', "_")
}
