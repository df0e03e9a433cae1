//! Checks recovery by reopening a crashed disk image without injected faults.

use super::commit_tracker::{CommitTracker, CrashKind};
use super::history::{Map, scan_named};
use super::options::open;
use super::script::SCRIPT_KEYSPACES;
use crate::runner::Failure;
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
) -> Result<(), Failure> {
    let db = open(image, options).map_err(|error| format!("open: {error}"))?;
    let found = scan_all(&db)?;
    tracker.check(&found, crash)?;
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
    let mut again = scan_all(&db)?;
    let kept = again.remove(&(0, b"~after".to_vec()));
    if kept.is_none() || again != found {
        return Err(
            "the second recovery changed the recovered contents or lost a synced write".to_owned()
        );
    }
    Ok(())
}

fn scan_all(db: &Db) -> Result<Map, Failure> {
    scan_named(db, &SCRIPT_KEYSPACES, &ReadOptions::default())
        .map_err(|error| format!("scan: {error}"))
}
