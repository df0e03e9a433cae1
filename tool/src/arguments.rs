//! Command-line arguments. The doc comments in this file are the `--help` text.

use crate::key_text;
use clap::{Args, Parser, Subcommand};
use std::path::PathBuf;

/// Inspect, check and repair Treering databases.
///
/// Non-printable bytes in keys are written as \xNN, in both output and arguments. The exit code is
/// 0 on success, 1 if corruption was found, and 2 on any other error.
#[derive(Debug, Parser)]
#[command(name = "treering-tool", version, max_term_width = 100, arg_required_else_help = true)]
pub(crate) struct Arguments {
    /// Print JSON: a single document, or one object per line when listing entries or records
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print a manifest's version edits and the resulting keyspaces, levels and tables
    Manifest {
        /// A MANIFEST-n file, or a database directory to use its current manifest
        #[arg(value_name = "DIR|FILE")]
        target: PathBuf,
    },
    /// Print the records of the write-ahead log (WAL), and where and why it ends
    Wal(Wal),
    /// Print the properties of a table (SST file), and optionally dump or verify its entries
    Table(Table),
    /// Verify individual database files; exits with 1 if any is corrupt
    Verify {
        /// Tables, blob files, manifests, WAL segments, change files, RING or CURRENT (by name)
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
    /// Check a whole database without modifying it; exits with 1 if it is corrupt
    ///
    /// Verifies CURRENT, the current manifest, every table and blob file, every value that a table
    /// points to, the WAL and the change files, and lists orphaned files. If the database is
    /// open, checks only the manifest, the WAL, and the tables and blob files, up to the first
    /// error.
    Check {
        /// The database directory
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Make a corrupt database usable again, with all entries that are still readable
    ///
    /// No data is deleted. The old CURRENT and manifests, corrupt tables and other unusable files
    /// are moved to a new lost-N directory inside the database. The readable part of a corrupt
    /// manifest is still used. Without any manifest, keyspaces other than "default" are named
    /// recovered-ID, and keyspace options are inferred from the tables. The next open replays the
    /// WAL.
    ///
    /// A value that is lost with a corrupt or missing blob file is replaced by a delete. Its key is
    /// listed in the plan and in lost-N/lost-values.txt. All other values are kept.
    ///
    /// Deleted or overwritten entries may reappear, because without a manifest the leftover inputs
    /// of a compaction cannot be distinguished from live tables. The printed plan lists the tables
    /// that may be affected.
    Repair(Repair),
    /// Print per-level statistics: tables, size, entries, tombstones, filter size and blob files
    Stats {
        /// The database directory
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Print the entries of a keyspace in key order
    ///
    /// The database is opened read-only, and may be open in another process. The output includes
    /// writes that are only in the WAL.
    Scan(Scan),
}

/// Arguments of `wal`.
#[derive(Args, Debug)]
pub(crate) struct Wal {
    /// A database directory, or a WAL segment to print only the records that start in it
    #[arg(value_name = "DIR|FILE")]
    pub(crate) target: PathBuf,
    /// Print the operations in each record
    #[arg(long)]
    pub(crate) operations: bool,
    /// Also print the value of each operation
    #[arg(long, requires = "operations")]
    pub(crate) values: bool,
}

/// Arguments of `table`.
#[derive(Args, Debug)]
pub(crate) struct Table {
    /// A table file, such as 000012.sst
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Dump all entries: key, sequence number, kind, value length, location in a blob file
    #[arg(long)]
    pub(crate) entries: bool,
    /// Read every block and verify the checksums, key order, index, filter, counts and references
    #[arg(long)]
    pub(crate) verify: bool,
}

/// Arguments of `repair`.
#[derive(Args, Debug)]
pub(crate) struct Repair {
    /// The database directory
    #[arg(value_name = "DIR")]
    pub(crate) directory: PathBuf,
    /// Print the repair plan without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// Arguments of `scan`.
#[derive(Args, Debug)]
pub(crate) struct Scan {
    /// The database directory
    #[arg(value_name = "DIR")]
    pub(crate) directory: PathBuf,
    /// The keyspace to scan
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) keyspace: String,
    /// Start at this key (inclusive)
    #[arg(long, value_name = "KEY", value_parser = key_text::parse)]
    pub(crate) from: Option<key_text::Key>,
    /// Stop at this key (exclusive)
    #[arg(long, value_name = "KEY", value_parser = key_text::parse)]
    pub(crate) to: Option<key_text::Key>,
    /// Print only the keys with this prefix
    #[arg(long, value_name = "KEY", value_parser = key_text::parse)]
    #[arg(conflicts_with_all = ["from", "to"])]
    pub(crate) prefix: Option<key_text::Key>,
    /// Maximum number of entries to print
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<u64>,
    /// Print keys without values, and read no blob files
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of entries
    #[arg(long, conflicts_with_all = ["hex", "raw", "keys_only"])]
    pub(crate) count: bool,
    /// Print keys and values in hexadecimal
    #[arg(long, conflicts_with = "raw")]
    pub(crate) hex: bool,
    /// Print unescaped bytes: key, tab, value, newline
    #[arg(long, conflicts_with = "json")]
    pub(crate) raw: bool,
}
