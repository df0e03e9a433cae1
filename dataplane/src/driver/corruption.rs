//! The thread that removes corrupt blocks from the local store.
//!
//! A block can span several tablets, and a range delete does not stop reads from loading it. So the
//! thread has the state machine drop and rebuild every tablet in the block's key range, and then
//! compacts the block away. The node's own state has no replica, so a node rejoins the cluster if
//! that is corrupt.

use super::job::Job;
use super::runner::Driver;
use crate::base::supervisor::report_error;
use std::sync::Weak;
use std::time::Duration;
use treering_lsm::CorruptRange;
use treering_replication::node::Input;
use treering_replication::storage::{ColumnFamily, Span};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A failed compaction is repeated after this many checks, or once the corrupt ranges change.
const RETRY_CHECK_COUNT: u32 = 5;
/// The logged part of a key. It identifies the tablet, and holds no user data.
const LOGGED_KEY_BYTES: usize = 5;

/// Checks the store periodically, until the driver is dropped.
#[expect(clippy::disallowed_methods, reason = "this thread serves no requests")]
pub(super) fn run(driver: &Weak<Driver>) {
    let (mut known, mut checks_until_retry) = (Vec::new(), 0_u32);
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let Some(driver) = driver.upgrade() else { return };
        let ranges = driver.store.corruptions();
        for found @ (family, range) in ranges.iter().filter(|(_, range)| !range.is_deleted) {
            if !known.contains(found) {
                let [from, to] = [&range.smallest, &range.largest]
                    .map(|key| &key[..key.len().min(LOGGED_KEY_BYTES)]);
                tracing::warn!(
                    "found a corrupt block in {family:?}, keys {from:02x?} to {to:02x?}"
                );
            }
            request_rebuild(&driver, *family, range);
        }
        checks_until_retry = checks_until_retry.saturating_sub(1);
        if checks_until_retry == 0 || ranges != known {
            remove_deleted(&driver, &ranges);
            checks_until_retry = RETRY_CHECK_COUNT;
        }
        known = ranges;
    }
}

fn request_rebuild(driver: &Driver, family: ColumnFamily, range: &CorruptRange) {
    let end = Some([&range.largest[..], &[0]].concat().into());
    let span = Span { start: range.smallest.clone().into(), end };
    for shard in 0..driver.shards.len() {
        driver.submit(shard, [Job::Input(Input::Corruption { family, span: span.clone() })]);
    }
}

/// Compacts the deleted ranges in turn until one succeeds, which may remove the others too. A
/// compaction fails if its tables have another corrupt block that is not deleted yet.
fn remove_deleted(driver: &Driver, ranges: &[(ColumnFamily, CorruptRange)]) {
    let mut last_error = None;
    for (family, range) in ranges.iter().filter(|(_, range)| range.is_deleted) {
        last_error = driver.store.remove_corruption(*family, range).err();
        if last_error.is_none() {
            tracing::warn!("removed a corrupt block; its tablets are rebuilt from other replicas");
            return;
        }
    }
    if let Some(error) = last_error {
        tracing::warn!(%error, "cannot remove a corrupt block yet; retrying");
        report_error(format!("cannot remove a corrupt block: {error}"));
    }
}
