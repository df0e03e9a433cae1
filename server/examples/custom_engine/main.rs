//! The `treering` program with one more replication engine. See
//! `docs/developing/custom-engines.md`.

mod journal;

use std::process::ExitCode;

fn main() -> Result<ExitCode, treering_server::base::error::Error> {
    treering_server::register_replication_engine("journal", || {
        Box::new(journal::Journal::default())
    })?;
    Ok(treering_server::run_command_line())
}
