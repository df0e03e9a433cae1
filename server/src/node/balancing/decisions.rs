//! Commits the decisions of the metadata leader's policies.

use crate::node::monitoring::events::{Event, publish};
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::supervisor::report_error;
use treering_meta::Meta;
use treering_replication::cluster::FeatureCommand;

/// Commits `command`, and publishes its `reason` as an event. Returns false after a failure, which
/// it has reported.
pub(super) async fn commit(
    meta: &Meta,
    clock: Clock,
    command: FeatureCommand,
    reason: String,
) -> bool {
    let Err(error) = meta.commit_feature(command).await else {
        publish(meta, clock, vec![Event::Info(reason)]);
        return true;
    };
    tracing::info!(%error, reason, "a change of the tablets is postponed");
    report_error(error);
    false
}
