//! The second process of the `soak` suite. It opens the database after the main soak process has
//! closed it, and writes until it is killed. The disk may be full at that time.

use super::{Sizes, options};
use crate::suites::kill::{WRITING, write_until_killed};
use crate::workload::{ChildExit, Ledger};
use std::convert::Infallible;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::Db;

/// Runs the process. The arguments are the directory outside the file system under test, the
/// duration of the soak in seconds and the seed.
pub(in crate::suites) fn run(arguments: &[String]) -> ExitCode {
    match open_and_write(arguments) {
        Ok(never) => match never {},
        Err(exit) => ExitCode::from(exit.report()),
    }
}

fn open_and_write(arguments: &[String]) -> Result<Infallible, ChildExit> {
    let invalid_arguments =
        || ChildExit::TestFailure(format!("invalid child arguments: {arguments:?}"));
    let [external_dir, seconds, seed] = arguments else { return Err(invalid_arguments()) };
    let parse_number = |text: &String| text.parse::<u64>().map_err(|_| invalid_arguments());
    let sizes = Sizes::for_duration(Duration::from_secs(parse_number(seconds)?));
    let external_dir = Path::new(external_dir);
    let ledger = Ledger::open(&external_dir.join("ledger"), sizes.layout);
    let ledger = ledger
        .map_err(|error| ChildExit::TestFailure(format!("cannot open the ledger: {error}")))?;
    let db = Db::open(external_dir.join("mount/db"), options()).map_err(ChildExit::from_error)?;
    ledger.state().store(WRITING, Ordering::Release);
    Err(write_until_killed(&db, &ledger, parse_number(seed)?, /* retry_when_full */ true))
}
