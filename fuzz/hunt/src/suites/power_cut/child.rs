//! The child process of the `power-cut` suite. It opens the database and runs the workload until
//! the file system fails.

use super::writers::{CommitGenerator, WriterProgress, word_count};
use super::{HEADER_WORDS, OPEN, OPENING, io_backend_for, options};
use crate::runner::Random;
use crate::workload::{
    ChildExit, KEYSPACE_NAMES, SharedWords, contents, fill_batch, other_keyspace_options,
};
use std::convert::Infallible;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;
use treering_lsm::base::clock::{Clock, SystemClock};
use treering_lsm::{Db, Error, WriteBatch, WriteOptions};

/// Runs the child. The arguments are the directory outside the file system under test, the seed,
/// the cycle number, the number of writers and the mode. In mode `open`, the child only opens the
/// database.
pub(in crate::suites) fn run(arguments: &[String]) -> ExitCode {
    match open_and_write(arguments) {
        Ok(never) => match never {},
        Err(exit) => ExitCode::from(exit.report()),
    }
}

fn open_and_write(arguments: &[String]) -> Result<Infallible, ChildExit> {
    let invalid_arguments =
        || ChildExit::TestFailure(format!("invalid child arguments: {arguments:?}"));
    let [external_dir, seed, cycle, writer_count, mode] = arguments else {
        return Err(invalid_arguments());
    };
    let parse_number = |text: &String| text.parse::<u64>().map_err(|_| invalid_arguments());
    let (seed, cycle, writer_count) =
        (parse_number(seed)?, parse_number(cycle)?, parse_number(writer_count)? as usize);
    let external_dir = Path::new(external_dir);
    let shared =
        SharedWords::open(&external_dir.join("words"), HEADER_WORDS + word_count(writer_count))
            .map_err(|error| ChildExit::TestFailure(error.to_string()))?;
    shared[0].store(OPENING, Ordering::Release);
    let db = Db::open(external_dir.join("mount/db"), options(seed, io_backend_for(cycle)))
        .map_err(ChildExit::from_error)?;
    if let Err(Error::KeyspaceNotFound { .. }) = db.keyspace(KEYSPACE_NAMES[1]) {
        db.create_keyspace(KEYSPACE_NAMES[1], other_keyspace_options())
            .map_err(ChildExit::from_error)?;
    }
    shared[0].store(OPEN, Ordering::Release);
    if mode == "open" {
        loop {
            SystemClock::new().sleep(Duration::from_secs(1));
        }
    }
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        for writer in 0..writer_count {
            let progress = WriterProgress::new(&shared[HEADER_WORDS..], writer_count, writer);
            let generator = CommitGenerator::new(seed, cycle, writer, progress.first_commit());
            let (db, sender) = (&db, sender.clone());
            scope.spawn(move || sender.send(run_writer(db, generator, progress)));
        }
        let db = &db;
        scope.spawn(move || sender.send(run_maintenance(db, &mut Random::scrambled(seed ^ cycle))));
        // Exit as soon as one thread fails. A power failure allows no orderly shutdown.
        let result = receiver.recv().expect("a thread sends its result before it exits");
        let exit = ChildExit::from_error(result.err().unwrap_or(Error::Closed));
        std::process::exit(i32::from(exit.report()))
    })
}

/// Writes commits until one fails.
fn run_writer(
    db: &Db,
    mut generator: CommitGenerator,
    mut progress: WriterProgress<'_>,
) -> Result<(), Error> {
    loop {
        let (commit, durability) = generator.next_commit();
        let commit = progress.begin_commit(commit);
        let batch = fill_batch(WriteBatch::new(), db, &commit)?;
        db.write(&batch, &WriteOptions { durability: Some(durability) })?;
        progress.record_acknowledged(durability);
    }
}

/// Flushes, compacts, scans and sleeps at random until an operation fails.
fn run_maintenance(db: &Db, random: &mut Random) -> Result<(), Error> {
    loop {
        match random.below(8) {
            0 => db.flush()?,
            1 => db.compact()?,
            2 => drop(contents(db)?),
            3 => drop(db.snapshot()),
            _ => SystemClock::new().sleep(Duration::from_micros(random.below(5_000))),
        }
    }
}
