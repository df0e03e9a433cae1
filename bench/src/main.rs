//! `db_bench` is a version of RocksDB's benchmark program for Treering.
//!
//! It has the same benchmark names, flags, generated keys and output format, so results can be
//! compared directly and RocksDB's scripts run unchanged. The main modules, from the lowest layer
//! up:
//!
//! - `generate` produces deterministic key and value sequences.
//! - `flags` and `benchmarks` parse the command line.
//! - `engine` wraps the database.
//! - `report` formats the results.
//! - `workload` implements the benchmark threads.
//! - `verify` checks the contents of the database.
//! - `run` executes the benchmark list.

#![allow(rustdoc::broken_intra_doc_links, reason = "help texts contain modifiers such as name[X5]")]

mod benchmarks;
mod engine;
mod flags;
mod generate;
mod rate;
mod report;
mod run;
mod suggest;
mod verify;
mod workload;

use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // SAFETY: no other thread is running yet. With the default handler, writing to a closed pipe
    // terminates the program, as it does for RocksDB's `db_bench`.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
    match start() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("db_bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn start() -> Result<(), String> {
    let command_line = flags::parse(std::env::args().skip(1))?;
    if command_line.wants_help {
        print!("{}", flags::help());
        return Ok(());
    }
    if command_line.wants_version {
        println!("db_bench (Treering) {}", env!("CARGO_PKG_VERSION"));
        return Ok(());
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |time| time.as_micros());
    run::run(&flags::Settings::new(command_line, now as u64)?)
}
