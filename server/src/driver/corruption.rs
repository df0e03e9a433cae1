//! The thread that removes corrupt blocks from the local store.
//!
//! A block can span several tablets, and a range delete does not stop reads from loading it. So the
//! thread has the state machine drop and rebuild every tablet in the block's key range, and then
//! compacts the block away. The node's own state has no replica, so a node rejoins the cluster if
//! that is corrupt.

use super::job::Job;
use super::runner::Driver;
use std::sync::Weak;
use std::time::Duration;
use treering_replication::node::Input;
use treering_replication::storage::Span;

/// The pause between two checks, and between those that follow a failed compaction.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the store periodically, until the driver is dropped.
#[expect(clippy::disallowed_methods, reason = "this thread serves no requests")]
pub(super) fn run(driver: &Weak<Driver>) {
    let mut pause = CHECK_INTERVAL;
    loop {
        std::thread::sleep(std::mem::replace(&mut pause, CHECK_INTERVAL));
        let Some(driver) = driver.upgrade() else { return };
        for (family, range) in driver.store.corruptions() {
            if !range.is_deleted {
                let end = Some([&range.largest[..], &[0]].concat().into());
                let span = Span { start: range.smallest.into(), end };
                for shard in 0..driver.shards.len() {
                    driver.submit(
                        shard,
                        [Job::Input(Input::Corruption { family, span: span.clone() })],
                    );
                }
            } else if let Err(error) = driver.store.remove_corruption(family, &range) {
                tracing::warn!(%error, "cannot remove a corrupt block yet; retrying");
                pause = RETRY_INTERVAL;
            } else {
                tracing::warn!(
                    "removed a corrupt block; its tablets are rebuilt from other replicas"
                );
                // The compaction may have removed the remaining ranges too.
                break;
            }
        }
    }
}
