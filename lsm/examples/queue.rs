//! A job queue shared by several workers. Each job's result is recorded exactly once, even if a
//! worker or the machine fails.
//!
//! ```text
//! jobs/     number, big-endian  →  job        pending jobs, oldest first
//! done/     number, big-endian  →  result     completed jobs
//! ```
//!
//! A worker removes a job and stores its result in one optimistic transaction. If two workers take
//! the same job, the second commit fails with a conflict and that worker picks another job. After a
//! crash, each job in the database is either pending or done, never both.
//!
//! Run with `cargo run --release -p treering-lsm --example queue [DIRECTORY]`.

use std::sync::atomic::{AtomicU64, Ordering};
use treering_lsm::{Db, Error, Isolation, Keyspace, Options, Result, WriteOptions};

const JOB_COUNT: u64 = 2000;
const WORKER_COUNT: u64 = 4;

/// Appends a job to the queue and returns its number.
fn push(db: &Db, jobs: &Keyspace, job: &[u8]) -> Result<u64> {
    loop {
        let mut transaction = db.transaction(Isolation::Snapshot);
        let last_number = transaction.get_for_update(db.default_keyspace(), b"last job")?;
        let last_number =
            last_number.and_then(|value| value[..].try_into().ok()).map_or(0, u64::from_be_bytes);
        let number = last_number + 1;
        transaction.put(db.default_keyspace(), b"last job", &number.to_be_bytes())?;
        transaction.put(jobs, &number.to_be_bytes(), job)?;
        match transaction.commit(&WriteOptions::default()) {
            Err(Error::Conflict { .. }) => continue,
            other => return other.map(|()| number),
        }
    }
}

/// Tries to complete one job. Returns `Some(true)` on success, `Some(false)` if another worker
/// completed the job first, and `None` if the queue is empty.
fn work_once(db: &Db, jobs: &Keyspace, results: &Keyspace, offset: u64) -> Result<Option<bool>> {
    // Each worker starts at a different offset, which makes conflicts rare.
    let at_offset = jobs.range(offset.to_be_bytes().., &Default::default())?.next();
    let first = match at_offset {
        Some(entry) => Some(entry),
        None => jobs.range(.., &Default::default())?.next(),
    };
    let Some(entry) = first else { return Ok(None) };
    let (number, _) = entry?;
    let mut transaction = db.transaction(Isolation::Snapshot);
    let Some(job) = transaction.get_for_update(jobs, &number)? else { return Ok(Some(false)) };
    let result = format!("{} bytes, {}", job.len(), String::from_utf8_lossy(&job).to_uppercase());
    transaction.delete(jobs, &number)?;
    transaction.put(results, &number, result.as_bytes())?;
    match transaction.commit(&WriteOptions::default()) {
        Ok(()) => Ok(Some(true)),
        Err(Error::Conflict { .. }) => Ok(Some(false)),
        Err(error) => Err(error),
    }
}

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let temporary = tempfile::tempdir()?;
    let directory = std::env::args_os().nth(1).unwrap_or_else(|| temporary.path().into());
    let db = Db::open(directory, Options::default())?;
    let keyspace = |name| db.open_or_create_keyspace(name, Default::default());
    let (jobs, results) = (keyspace("jobs")?, keyspace("done")?);
    let mut last_number = 0;
    for number in 0..JOB_COUNT {
        last_number = push(&db, &jobs, format!("saw log {number}").as_bytes())?;
    }
    let (finished, conflicts) = (AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| -> Result<()> {
        let workers: Vec<_> = (0..WORKER_COUNT)
            .map(|worker| {
                let (db, jobs, results) = (&db, &jobs, &results);
                let (finished, conflicts) = (&finished, &conflicts);
                let offset =
                    last_number.saturating_sub(JOB_COUNT) + 1 + worker * JOB_COUNT / WORKER_COUNT;
                scope.spawn(move || -> Result<()> {
                    while let Some(completed) = work_once(db, jobs, results, offset)? {
                        let count = if completed { finished } else { conflicts };
                        count.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(())
                })
            })
            .collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker thread panicked"))
    })?;
    println!(
        "{} jobs completed by {WORKER_COUNT} workers with {} conflicts; {} results stored in total",
        finished.into_inner(),
        conflicts.into_inner(),
        results.range(.., &Default::default())?.count(),
    );
    db.close()?;
    Ok(())
}
