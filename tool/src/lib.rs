//! `treering-tool` inspects, checks and repairs Treering databases.
//!
//! It is a separate crate so that the engine does not depend on an argument parser, and so that
//! operators can install it on its own. It uses the engine's own file readers, so the engine can
//! read any file that the tool reports as OK.
//!
//! Guarantees:
//! 1. Only `repair` modifies a database. The other commands also work while another process
//!    has it open for writing (see `live`).
//! 2. `repair` deletes no data. It moves the files that it removes to a `lost-<n>` directory inside
//!    the database.
//! 3. The exit code is 0 on success, 1 if corruption was found, and 2 on any other error.

mod arguments;
mod blobs;
mod check;
mod database;
mod error;
mod key_text;
mod live;
mod manifest;
mod progress;
mod repair;
mod report;
mod scan;
mod state;
mod stats;
mod table;
mod unreadable;
mod verify;
mod wal;

use crate::error::CommandResult;
use arguments::{Arguments, Command};
use clap::Parser;
use error::{CommandError, Verdict};
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;
use treering_lsm::Error;
use treering_lsm::io::Disk;

/// Runs the command line `arguments`, of which the first is the program's name. Invalid ones end
/// the process. `check` and `repair` access a closed database through `disk`.
///
/// This function is for the stress tests, and is not a stable interface.
#[doc(hidden)]
pub fn main(
    arguments: impl IntoIterator<Item = OsString>,
    disk: Arc<dyn Disk>,
    out: &mut dyn Write,
) -> ExitCode {
    let result = run(&Arguments::parse_from(arguments), disk, out).and_then(|verdict| {
        out.flush()?;
        Ok(verdict)
    });
    match result {
        Ok(Verdict::Intact) => ExitCode::SUCCESS,
        Ok(Verdict::Corrupt) => ExitCode::from(1),
        // The reader closed the pipe early, as `head` does. This is not an error.
        Err(CommandError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(error) => {
            // Flush any partial output. A flush error is ignored in favor of the original error.
            let _ = out.flush();
            eprintln!("treering-tool: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

fn run(arguments: &Arguments, disk: Arc<dyn Disk>, out: &mut dyn Write) -> CommandResult {
    let json = arguments.json;
    match &arguments.command {
        Command::Manifest { target } => manifest::run(target, json, out),
        Command::Wal(arguments) => wal::run(arguments, json, out),
        Command::Table(arguments) => table::run(arguments, json, out),
        Command::Verify { files } => verify::run(files, json, out),
        Command::Check { directory } => match check::run(directory, disk, json, out) {
            Err(CommandError::Engine(Error::Locked { .. })) => live::check(directory, json, out),
            result => result,
        },
        Command::Repair(arguments) => repair::run(arguments, disk, json, out),
        Command::Stats { directory } => stats::run(directory, json, out),
        Command::Scan(arguments) => scan::run(arguments, json, out),
    }
}
