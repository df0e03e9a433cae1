//! `hunt`, the stress test runner. See `docs/internals/testing.md`.

mod cli;

use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    treering_hunt::suites::run_child(&args).unwrap_or_else(cli::main)
}
