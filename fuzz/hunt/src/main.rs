//! `hunt`, the stress test runner. See `docs/internals/testing.md`.

mod program;

use std::process::ExitCode;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    treering_hunt::rows::child(&words).unwrap_or_else(program::main)
}
