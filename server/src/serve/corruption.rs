//! Stops a running node whose corruption the replication engines cannot repair in place, so that it
//! rejoins the cluster empty.
//!
//! The engines repair tablets. Nothing repairs the node's own state, its copy of the metadata, the
//! records that it holds as a substitute or its Raft votes.

use crate::node::membership::dispensable;
use crate::node::membership::member_file::Member;
use crate::node::monitoring::health::{
    RAFT_UNLOADABLE, corrupt_keyspaces, describe_corruption, describe_unloadable, holds_tablets,
};
use crate::service::AdminService;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::base::task::run_blocking;
use treering_dataplane::base::wire::v1::{StatusRequest, StatusResponse};
use treering_lsm::Db;
use treering_replication::cluster::RAFT;
use treering_replication::quorum::metrics::TABLETS_REBUILDING;
use treering_status::health::{DISK_FULL, RAFT_COPYING, fold_gauge};

const INTERVAL: Duration = Duration::from_secs(1);
/// The node rejoins after this many checks in which the engines could have repaired the corruption,
/// and did not begin to.
const CHECK_COUNT: u32 = 15;
/// The count while Raft tablets of the node move. Their repair waits for that, but the move may
/// also wait for the repair.
const MOVING_CHECK_COUNT: u32 = 600;
/// One in this many checks looks for unloadable Raft replicas, because that visits every replica.
const REPLICA_CHECK_PERIOD: u64 = 10;

/// Resolves to a description of the corruption once the node should rejoin, and has recorded that.
pub(super) async fn wait_until_beyond_repair(admin: &AdminService, data: &Path) -> String {
    let (node, mut count, mut last_obstacle) = (admin.node.0, 0_u32, None);
    let (mut round, mut unloadable) = (0, None);
    loop {
        sleep(INTERVAL).await;
        round += 1;
        if unloadable.is_some() || round % REPLICA_CHECK_PERIOD == 0 {
            unloadable = describe_unloadable(&admin.driver.gauges());
        }
        let db = admin.driver.store().db().clone();
        let corrupt = run_blocking(move || corrupt_keyspaces(&db, false)).await;
        admin.meta.observations().corrupt_range_count = corrupt.iter().map(|it| it.1).sum();
        let is_in_tablets = corrupt.iter().all(|(name, _)| holds_tablets(name));
        let mut obstacle = None;
        if let Some(description) = describe_corruption(&corrupt).or_else(|| unloadable.clone())
            && let Ok(status) = admin.cluster_status(&StatusRequest::default()).await
            && let Some(count_min) = check_count(&status, node, is_in_tablets)
        {
            obstacle = dispensable::obstacle(&status, node);
            // A peer that misses one status call must not restart the wait.
            count = if obstacle.is_none() { count + 1 } else { count.saturating_sub(1) };
            if obstacle.is_none() && count >= count_min {
                let (data, cause) = (data.to_owned(), description.clone());
                match run_blocking(move || record_rejoin(&data, &cause)).await {
                    Ok(()) => return description,
                    Err(error) => {
                        obstacle = Some(format!("it cannot prepare to rejoin: {error}"));
                        report_error(error);
                    }
                }
            }
            if let Some(obstacle) = obstacle.as_ref().filter(|_| obstacle != last_obstacle) {
                tracing::warn!("{description}; this node keeps its data, because {obstacle}");
            }
        } else {
            count = 0;
        }
        admin.meta.observations().rejoin_obstacle.clone_from(&obstacle);
        last_obstacle = obstacle;
    }
}

/// Returns the number of checks after which `node` rejoins, or `None` while it copies a tablet that
/// it may have dropped as corrupt. `is_in_tablets` is whether all corruption is in tablets.
fn check_count(status: &StatusResponse, node: u64, is_in_tablets: bool) -> Option<u32> {
    let own = status.nodes.iter().find(|it| it.id == node);
    let has = |name| own.is_some_and(|it| fold_gauge(it, name, u64::max) > 0);
    if !is_in_tablets || has(RAFT_UNLOADABLE) {
        return Some(CHECK_COUNT);
    }
    // A copy waits for space, and the corruption may stop the compactions that would free some.
    let has_space = own.is_some_and(|it| it.trouble != DISK_FULL);
    if has_space && (has(RAFT_COPYING) || has(TABLETS_REBUILDING)) {
        return None;
    }
    Some(if has_raft_moves(status, node) { MOVING_CHECK_COUNT } else { CHECK_COUNT })
}

fn has_raft_moves(status: &StatusResponse, node: u64) -> bool {
    let keyspaces = status.keyspaces.iter().filter(|it| it.engine == RAFT);
    let mut moving = keyspaces.flat_map(|it| &it.tablets).filter(|it| !it.moves_to.is_empty());
    moving.any(|it| it.members.contains(&node) || it.moves_to.contains(&node))
}

/// Returns a description of any corruption that the database has found. It explains a failure of
/// the metadata log, which reports its errors only as text.
pub(super) fn explain_failure(db: &Db) -> Option<String> {
    describe_corruption(&corrupt_keyspaces(db, true))
}

/// Makes the next start rejoin the cluster, if that is still safe then.
fn record_rejoin(data: &Path, corruption: &str) -> Result<()> {
    match Member::read(data).filter(Member::has_peers) {
        Some(member) if member.corruption.is_some() => Ok(()),
        Some(member) => Member { corruption: Some(corruption.to_owned()), ..member }.write(data),
        None => Err(Error::Refused("it has no record of other nodes".to_owned())),
    }
}

/// Returns the error that requests a restart to rejoin the cluster, or else `otherwise`.
pub(super) fn request_rejoin(data: &Path, corruption: String, otherwise: Error) -> Error {
    match record_rejoin(data, &corruption) {
        Ok(()) => Error::Corrupt(corruption),
        Err(error) => {
            tracing::error!("{corruption}, and the node cannot rejoin: {error}");
            otherwise
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_dataplane::base::wire::v1::{Gauge, NodeStatus};

    #[test]
    fn only_copies_that_can_remove_the_corruption_postpone_a_rejoin() {
        let count = |names: &[&str], trouble: &str, is_in_tablets| {
            let gauge = |it: &&str| Gauge { name: it.to_string(), value: 1, ..<_>::default() };
            let (gauges, trouble) = (names.iter().map(gauge).collect(), trouble.to_owned());
            let nodes = vec![NodeStatus { id: 1, gauges, trouble, ..<_>::default() }];
            check_count(&StatusResponse { nodes, ..<_>::default() }, 1, is_in_tablets)
        };
        for copying in [RAFT_COPYING, TABLETS_REBUILDING] {
            assert_eq!(count(&[copying], "", true), None);
            assert_eq!(count(&[copying], "", false), Some(CHECK_COUNT));
            assert_eq!(count(&[copying], DISK_FULL, true), Some(CHECK_COUNT));
            assert_eq!(count(&[copying, RAFT_UNLOADABLE], "", true), Some(CHECK_COUNT));
        }
    }
}
