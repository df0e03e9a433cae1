//! `treering export` and `treering import`: the entries of a keyspace as JSON Lines or CSV.
//!
//! Both formats have one row per value. `docs/operating/import-export.md` specifies them.

mod batch;
mod compression;
mod destination;
mod encode;
mod escape;
mod export;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod import;
mod input;
mod object;
mod reader;
mod scheduler;
mod table;

use crate::base::exit::{Exit, Result};
use crate::connection::Target;
use crate::connection::cluster::Connection;
use crate::options::level::Consistency;
use indicatif::{ProgressBar, ProgressStyle};
use std::path::Path;
use std::time::Instant;
use treering_client::proto::{Level, RouteResponse};

/// The commands that move entries between a keyspace and a file.
#[derive(Debug, clap::Subcommand)]
#[allow(private_interfaces, missing_docs, reason = "only clap constructs the variants")]
pub enum InterchangeCommand {
    /// Write the entries of a keyspace as JSON Lines or CSV
    ///
    /// Keys, values, siblings and expiry times are exported exactly, including binary data. The
    /// export is not a snapshot. If a node fails, it continues on another. A file appears under its
    /// name only when it is complete.
    Export(export::Export),
    /// Write the rows of a JSON or CSV file to a keyspace
    ///
    /// Each row replaces the current values of its key, so the last row of a repeated key wins. The
    /// columns are key, value and optionally sort, and either ttl (seconds) or expires (RFC 3339).
    /// For any other table, pass --key-column, which stores each row as a JSON object.
    /// JSON is one object per line or an array of objects. Gzip and Zstandard are decompressed.
    /// The import stops at the first error, and reports which lines were written.
    Import(import::Import),
}

impl InterchangeCommand {
    /// Runs the command and prints its summary.
    pub async fn run(self) -> Result<()> {
        match self {
            InterchangeCommand::Export(export) => export.run().await,
            InterchangeCommand::Import(import) => import.run().await,
        }
    }
}

/// The options that `export` and `import` share.
#[derive(clap::Args, Debug)]
struct SessionOptions {
    #[command(flatten)]
    target: Target,
    /// Keyspace name
    #[arg(long, short, default_value = "default")]
    keyspace: String,
    /// Consistency level (case-insensitive): one, two, quorum, local-quorum, each-quorum, all, or a
    /// number of replicas from 1 to 255. Only replicas count, never substitutes
    #[arg(long, default_value = "quorum")]
    level: Consistency,
    /// How long to retry without progress while the cluster is unavailable or overloaded
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    retry_for: u32,
}

impl SessionOptions {
    fn is_json(&self) -> bool {
        self.target.json
    }

    /// Returns the connection, and the routes of the keyspace.
    async fn connect(&self) -> Result<(Connection, RouteResponse)> {
        if matches!(self.level.level, Level::Any | Level::Linearizable) {
            let message = "the levels any and linearizable do not preserve siblings; use quorum";
            return Err(Exit::Usage.with_message(message));
        }
        Connection::open_keyspace(&self.target, &self.keyspace, self.retry_for).await
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
enum Format {
    #[value(alias = "ndjson")]
    Jsonl,
    Csv,
}

impl Format {
    /// Returns `flag`, or else the format that the file's extension names. Pipes use JSON Lines.
    /// A directory has no format. Only an input may have a compression's extension after that.
    fn choose(flag: Option<Format>, file: Option<&Path>, is_input: bool) -> Result<Format> {
        let is_directory = |path: &&Path| path.is_dir() || path.to_string_lossy().ends_with('/');
        if let Some(path) = file.filter(is_directory) {
            let message = format!("{} is a directory; name a file", path.display());
            return Err(Exit::Usage.with_message(message));
        }
        let (None, Some(file)) = (flag, file) else { return Ok(flag.unwrap_or(Format::Jsonl)) };
        let inner = compression::strip_extension(file);
        let problem = match (extension(inner.unwrap_or(file)).as_str(), is_input) {
            (_, false) if inner.is_some() => {
                "names a compressed file; export to standard output, and pipe that to gzip or zstd"
            }
            ("jsonl" | "ndjson" | "json", _) => return Ok(Format::Jsonl),
            ("csv" | "tsv" | "txt", _) => return Ok(Format::Csv),
            ("xlsx" | "xlsm" | "xls" | "ods" | "numbers", true) => {
                "is a workbook; save the sheet as \"CSV UTF-8\", and import that file"
            }
            ("xlsx" | "xlsm" | "xls" | "ods" | "numbers", false) => {
                "names a workbook; export to a .csv file with --bom, which a spreadsheet opens"
            }
            _ => "does not end in .jsonl or .csv; pass --format jsonl or --format csv",
        };
        Err(Exit::Usage.with_message(format!("{} {problem}", file.display())))
    }

    /// Fails unless the format is CSV or none of the `flags` is set.
    fn check_csv_flags(self, flags: &[(&str, bool)]) -> Result<()> {
        match flags.iter().find(|(_, is_set)| *is_set && self != Format::Csv) {
            Some((flag, _)) => Err(Exit::Usage.with_message(format!(
                "{flag} applies only to CSV; omit it, or pass --format csv"
            ))),
            None => Ok(()),
        }
    }
}

fn extension(file: &Path) -> String {
    file.extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

fn parse_delimiter(text: &str) -> std::result::Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" | b"\t" => Ok(b'\t'),
        [byte] if byte.is_ascii_punctuation() && !b"\"'=+-@".contains(byte) => Ok(*byte),
        _ => Err("use `tab` or one punctuation character, such as ',', ';' or '|'"),
    }
}

/// Returns the elapsed time and the throughput, for a summary.
fn describe_rate(row_count: u64, start: Instant) -> String {
    let seconds = start.elapsed().as_secs_f64();
    match row_count as f64 / seconds {
        rate @ 1.0.. => format!("in {seconds:.1} s ({rate:.0} rows/s)"),
        _ => format!("in {seconds:.1} s"),
    }
}

/// Returns a row counter, which is drawn on standard error if that is a terminal.
fn progress_counter(is_visible: bool) -> ProgressBar {
    let progress = if is_visible { ProgressBar::no_length() } else { ProgressBar::hidden() };
    let style = ProgressStyle::with_template("{human_pos} rows{msg}, {elapsed}");
    progress.with_style(style.expect("the progress template is valid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_selects_the_format_or_names_the_remedy() {
        let choose = |name, is_input| {
            Format::choose(None, Some(Path::new(name)), is_input).map_err(|error| error.message)
        };
        assert_eq!(choose("trees.CSV.gz", true), Ok(Format::Csv));
        assert_eq!(choose("trees.json.zst", true), Ok(Format::Jsonl));
        for (name, is_input, remedy) in [
            ("trees.gz", true, "--format"),
            ("trees.csv.gz", false, "pipe that to gzip"),
            ("trees.xlsx", true, "save the sheet as"),
            ("trees.xlsx", false, "--bom"),
        ] {
            assert!(choose(name, is_input).unwrap_err().contains(remedy), "{name}");
        }
    }
}
