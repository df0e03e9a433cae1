//! The child process of the `kill` suite. It opens the database, verifies it against the [`Ledger`]
//! of expected contents, and writes until the parent kills it.

use super::{OPEN, OPENING, WRITING, io_backend_for, ledger_layout, open_ledger, options};
use crate::runner::Random;
use crate::workload::{
    ChildExit, KEYSPACE_NAMES, Ledger, other_keyspace_options, write_until_failure,
};
use std::convert::Infallible;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, Error};

/// Runs the child. The arguments are the directory, the seed and the cycle number.
pub(in crate::suites) fn run(arguments: &[String]) -> ExitCode {
    match open_and_write(arguments) {
        Ok(never) => match never {},
        Err(exit) => ExitCode::from(exit.report()),
    }
}

fn open_and_write(arguments: &[String]) -> Result<Infallible, ChildExit> {
    let invalid_arguments =
        || ChildExit::TestFailure(format!("invalid child arguments: {arguments:?}"));
    let [directory, seed, cycle] = arguments else { return Err(invalid_arguments()) };
    let parse_number = |text: &String| text.parse::<u64>().map_err(|_| invalid_arguments());
    let (seed, cycle) = (parse_number(seed)?, parse_number(cycle)?);
    let directory = Path::new(directory);
    let ledger = open_ledger(directory, ledger_layout(seed)).map_err(ChildExit::TestFailure)?;
    ledger.state().store(OPENING, Ordering::Release);
    let db = Db::open(directory.join("db"), options(seed, io_backend_for(cycle)))
        .map_err(ChildExit::from_error)?;
    ledger.state().store(OPEN, Ordering::Release);
    create_keyspaces(&db).map_err(ChildExit::from_error)?;
    ledger.verify(&db).map_err(ChildExit::TestFailure)?;
    ledger.state().store(WRITING, Ordering::Release);
    Err(write_until_killed(&db, &ledger, seed ^ cycle << 32, /* retry_when_full */ false))
}

/// Creates the second keyspace if it does not exist.
pub(super) fn create_keyspaces(db: &Db) -> Result<(), Error> {
    match db.keyspace(KEYSPACE_NAMES[1]) {
        Err(Error::KeyspaceNotFound { .. }) => {
            db.create_keyspace(KEYSPACE_NAMES[1], other_keyspace_options()).map(|_| ())
        }
        other => other.map(|_| ()),
    }
}

/// Runs the writer threads and a maintenance thread until one of them fails, then exits the
/// process. With `retry_when_full`, the threads retry after an out-of-space error.
pub(in crate::suites) fn write_until_killed(
    db: &Db,
    ledger: &Ledger,
    seed: u64,
    retry_when_full: bool,
) -> ChildExit {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        for thread in 0..ledger.layout().threads {
            let sender = sender.clone();
            scope.spawn(move || {
                let random = Random::scrambled(seed.wrapping_add(thread as u64));
                sender.send(write_until_failure(db, ledger, thread, random, || retry_when_full))
            });
        }
        scope.spawn(move || {
            sender.send(run_maintenance(db, Random::scrambled(!seed), retry_when_full))
        });
        let exit = receiver.recv().expect("a thread sends its result before it exits");
        std::process::exit(i32::from(exit.report()))
    })
}

/// Flushes, compacts and sleeps at random until an operation fails.
fn run_maintenance(db: &Db, mut random: Random, retry_when_full: bool) -> ChildExit {
    loop {
        let result = match random.below(20) {
            0 => db.flush(),
            1 => db.compact(),
            _ => {
                SystemClock::new().sleep(Duration::from_millis(random.below(40)));
                Ok(())
            }
        };
        match result {
            Ok(()) => {}
            Err(Error::NoSpace { .. }) if retry_when_full => {}
            Err(error) => return ChildExit::from_error(error),
        }
    }
}
