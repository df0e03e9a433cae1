//! Generates the test results page from the lines recorded in `fuzz/results.txt`. The page covers
//! the stress suites, the fault tests on real processes, the fuzz targets and the planted bugs
//! (deliberate defects for mutation testing). [`RunResult`](crate::runner::RunResult) produces the
//! lines of the suites.

#![allow(
    clippy::disallowed_methods,
    reason = "the test runner's own files do not go through the engine's `Disk`"
)]

use crate::results::{Fields, fields, lines};
use crate::suites::SUITES;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The path of the generated page, relative to the repository root.
pub const PAGE_PATH: &str = "docs/internals/test-results.md";

const INTRODUCTION: &str = "\
# Test results

`hunt report` generates this page from [fuzz/results.txt](../../fuzz/results.txt), which holds the
latest recorded run of each test and all of its counters. [Testing](testing.md) describes the tests,
how to build `hunt`, and the limits of these results.

```sh
hunt SUITE --secs SECONDS --record   # one stress suite
faults --runs 20 | hunt record       # the fault tests on real processes
fuzz/run | hunt record               # all fuzz targets
hunt planted --record                # all planted bugs
hunt report                          # this page
```

Hardware:

";

const SUITES_HEADER: &str = "
## Stress suites

Faults counts the injected faults that occurred. Each run started from the given seed.

| Suite | Guarantee | Checked | Faults | Failures | Time | Seed | Commit |
| --- | --- | --- | --- | --- | --- | --- | --- |
";

const PROCESSES_HEADER: &str = "
## Faults on real processes

Each run of the [fault tests](../../tests/faults/README.md) injected every kind of fault, and
checked consistency, availability and healing.

| Runs | Failures | Inconclusive | Time | First seed | Commit |
| --- | --- | --- | --- | --- | --- |
";

const TARGETS_HEADER: &str = "
## Fuzz targets

Each target ran under libFuzzer with AddressSanitizer. Those of the DynamoDB API, which has no
unsafe code, ran without it.

| Target | Executions | Failures | Time | Commit |
| --- | --- | --- | --- | --- |
";

const PLANTED_HEADER: &str = "
| Suite | Bugs caught | Of those, by a hang or crash |
| --- | --- | --- |
";

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(PAGE_PATH)
}

/// Returns the text of the page for the recorded results.
///
/// # Errors
/// Returns an I/O error if the results cannot be read.
pub fn page_text() -> io::Result<String> {
    let records: Vec<Fields> = lines()?.iter().map(|line| fields(line)).collect();
    Ok(render(&records))
}

/// Returns true if the page on disk equals `text`.
///
/// # Errors
/// Returns an I/O error if the page cannot be read.
pub fn is_current(text: &str) -> io::Result<bool> {
    Ok(fs::read_to_string(path())? == text)
}

/// Writes `text` to the page and returns the page's absolute path.
///
/// # Errors
/// Returns an I/O error if the page cannot be written.
pub fn write(text: &str) -> io::Result<PathBuf> {
    fs::write(path(), text)?;
    path().canonicalize()
}

fn render(records: &[Fields]) -> String {
    let mut text = INTRODUCTION.to_owned();
    let machines: BTreeSet<&String> =
        records.iter().filter_map(|record| record.get("machine")).collect();
    for machine in machines {
        text.push_str(&format!("- {}\n", machine.replace('_', " ")));
    }
    push_suites(&mut text, records);
    push_processes(&mut text, records);
    push_targets(&mut text, records);
    push_planted(&mut text, records);
    text
}

/// Appends the table of stress suites. Names and guarantees come from the suite definitions.
fn push_suites(text: &mut String, records: &[Fields]) {
    text.push_str(SUITES_HEADER);
    for record in records.iter().filter(|record| !record.contains_key("planted")) {
        // Fuzz targets have a suite number but no definition.
        let number = suite_number(record);
        let Some(suite) = SUITES.iter().find(|suite| suite.number == number) else { continue };
        let get = |key: &str| field(record, key).to_owned();
        let exhaustive = if get("complete") == "yes" { " (exhaustive)" } else { "" };
        let cells = [
            suite_label(number),
            suite.guarantee.to_owned(),
            format!("{} {}{exhaustive}", with_thousands_separators(&get("n")), get("unit")),
            with_thousands_separators(&get("fired")),
            get("bad"),
            format_duration(&get("secs")),
            get("seed"),
            get("commit"),
        ];
        push_table_row(text, &cells);
    }
}

/// Appends the result of the fault tests on real processes, if one was recorded.
fn push_processes(text: &mut String, records: &[Fields]) {
    let Some(record) = records.iter().find(|record| record.contains_key("secs_each")) else {
        return;
    };
    let get = |key: &str| field(record, key).to_owned();
    text.push_str(PROCESSES_HEADER);
    let time = format_duration(&get("secs"));
    push_table_row(
        text,
        &[get("runs"), get("bad"), get("inconclusive"), time, get("seed"), get("commit")],
    );
}

/// Appends the table of fuzz targets, if any were recorded.
fn push_targets(text: &mut String, records: &[Fields]) {
    let targets: Vec<&Fields> =
        records.iter().filter(|record| record.contains_key("target")).collect();
    if targets.is_empty() {
        return;
    }
    text.push_str(TARGETS_HEADER);
    for record in targets {
        let get = |key: &str| field(record, key).to_owned();
        let cells = [
            get("target"),
            with_thousands_separators(&get("n")),
            get("bad"),
            format_duration(&get("secs")),
            get("commit"),
        ];
        push_table_row(text, &cells);
    }
}

/// Appends the number of planted bugs that each suite caught, and lists the bugs that were missed.
fn push_planted(text: &mut String, records: &[Fields]) {
    let (caught, missed): (Vec<&Fields>, Vec<&Fields>) = records
        .iter()
        .filter(|record| record.contains_key("planted"))
        .partition(|record| field(record, "caught") == "yes");
    let total = caught.len() + missed.len();
    if total == 0 {
        return;
    }
    text.push_str("\n## Planted bugs\n\n");
    text.push_str(&format!("The recorded runs caught {} of {total} bugs.\n", caught.len()));
    text.push_str("[Testing](testing.md#planted-bugs) counts those without a recorded run too.\n");
    text.push_str(PLANTED_HEADER);
    let mut by_suite: BTreeMap<u8, Vec<&Fields>> = BTreeMap::new();
    for record in caught {
        by_suite.entry(suite_number(record)).or_default().push(record);
    }
    for (number, bugs) in by_suite {
        // `how` is recorded only if the process hung or died.
        let hang_or_crash_count = bugs.iter().filter(|record| record.contains_key("how")).count();
        push_table_row(
            text,
            &[suite_label(number), bugs.len().to_string(), hang_or_crash_count.to_string()],
        );
    }
    if !missed.is_empty() {
        text.push_str("\nNot caught:\n\n");
    }
    for record in missed {
        text.push_str(&format!("- `{}`\n", field(record, "planted")));
    }
}

fn push_table_row(text: &mut String, cells: &[String]) {
    text.push_str(&format!("| {} |\n", cells.join(" | ")));
}

/// Returns the value for `key`, or an empty string if the record has none.
fn field<'a>(record: &'a Fields, key: &str) -> &'a str {
    record.get(key).map_or("", String::as_str)
}

/// Returns the record's suite number, which is stored under the key `row`, or 0 if it has none.
fn suite_number(record: &Fields) -> u8 {
    field(record, "row").parse().unwrap_or(0)
}

/// Returns a suite's number, followed by its name if the suite is defined.
fn suite_label(number: u8) -> String {
    match SUITES.iter().find(|suite| suite.number == number) {
        Some(suite) => format!("{number} {}", suite.name),
        None => number.to_string(),
    }
}

/// Adds thousands separators to an integer. Other text is returned unchanged.
fn with_thousands_separators(text: &str) -> String {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.to_owned();
    }
    let mut out = String::new();
    for (index, digit) in text.chars().enumerate() {
        if index > 0 && (text.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a number of seconds, switching to minutes at 120 s.
fn format_duration(seconds: &str) -> String {
    match seconds.parse::<f64>() {
        Ok(seconds) if seconds >= 120.0 => format!("{:.0} min", seconds / 60.0),
        Ok(seconds) => format!("{seconds:.1} s"),
        Err(_) => seconds.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_integers_get_thousands_separators() {
        assert_eq!(with_thousands_separators("1234567"), "1,234,567");
        assert_eq!(with_thousands_separators("1234"), "1,234");
        assert_eq!(with_thousands_separators("123"), "123");
        assert_eq!(with_thousands_separators("1234.5"), "1234.5");
    }

    #[test]
    fn page_names_suites_by_number_and_lists_missed_bugs() {
        let records = [
            "row=4 name=outdated n=12345 unit=kills bad=0 fired=7 secs=600 seed=1 commit=abc",
            "row=13 target=block n=5 bad=0 secs=300 commit=abc",
            "row=22 runs=20 secs_each=60 bad=1 inconclusive=2 secs=600 seed=3 commit=abc",
            "planted=first caught=yes row=4 name=outdated",
            "planted=second caught=yes row=4 name=outdated how=hang",
            "planted=third caught=no",
        ];
        let page = render(&records.map(fields));
        for expected in [
            "| 12,345 kills | 7 | 0 | 10 min | 1 | abc |",
            "| block | 5 | 0 | 5 min | abc |",
            "| 20 | 1 | 2 | 10 min | 3 | abc |",
            "caught 2 of 3",
            "| 4 kill | 2 | 1 |",
            "- `third`",
        ] {
            assert!(page.contains(expected), "{expected:?} is missing from:\n{page}");
        }
        assert!(!page.contains("outdated"), "{page}");
    }
}
