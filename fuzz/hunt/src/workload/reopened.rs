//! Checks recovery by reopening a crashed disk image without injected faults.

use super::commit_tracker::{CommitTracker, CrashKind};
use super::history::{Contents, scan_named};
use super::options::open;
use super::script::SCRIPT_KEYSPACES;
use crate::runner::TestFailure;
use treering_lsm::io::sim::{LossModel, SimDisk};
use treering_lsm::{Db, Options, ReadOptions, WriteOptions};

/// Opens `image` and compares its contents with `tracker`.
///
/// If `recover_twice` is true, also verifies every table, makes a synced write, cuts the power, and
/// checks that a second recovery loses nothing.
///
/// # Errors
/// Fails if the contents are wrong or any database call fails.
pub fn check_reopened(
    image: &SimDisk,
    options: &Options,
    tracker: &CommitTracker,
    crash: CrashKind,
    recover_twice: bool,
) -> Result<(), TestFailure> {
    let db = open(image, options).map_err(|error| format!("open: {error}"))?;
    let first_contents = scan_all(&db)?;
    tracker.check(&first_contents, crash)?;
    tracker.check_keyspaces(&db.keyspace_names())?;
    if !recover_twice {
        return Ok(());
    }
    db.verify().map_err(|error| format!("verify: {error}"))?;
    let put = db.default_keyspace().put_with(b"~after", b"1", &WriteOptions::sync());
    put.map_err(|error| format!("write after recovery: {error}"))?;
    let image = image.after_power_cut(1, LossModel::DropAll);
    drop(db);
    let db = open(&image, options).map_err(|error| format!("second open: {error}"))?;
    let mut second_contents = scan_all(&db)?;
    let synced_value = second_contents.remove(&(0, b"~after".to_vec()));
    if synced_value.is_none() || second_contents != first_contents {
        return Err(
            "the second recovery changed the recovered contents or lost a synced write".to_owned()
        );
    }
    Ok(())
}

fn scan_all(db: &Db) -> Result<Contents, TestFailure> {
    scan_named(db, &SCRIPT_KEYSPACES, &ReadOptions::default())
        .map_err(|error| format!("scan: {error}"))
}
