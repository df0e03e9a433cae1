//! Enters a starting node and its address in the cluster metadata.

use super::node::Node;
use crate::node::identity::{self, Identity};
use crate::settings::Settings;
use std::sync::Arc;
use std::time::Duration;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::supervisor::report_error;
use treering_meta::{Change, MetaState};
use treering_replication::base::ids::NodeId;

/// A joining node logs a warning if it has not received the cluster metadata after this long.
const METADATA_WARNING_DELAY: Duration = Duration::from_secs(20);

/// Bootstraps the cluster if this is its first node. Otherwise waits until the metadata includes
/// this node, and publishes the node's address if it has changed.
pub(super) async fn bootstrap_or_register(node: &Node) -> Result<()> {
    let Node { supervisor, meta, address, .. } = node;
    let (identity, settings) = (node.identity, &node.config.node);
    let to_error = |error: treering_meta::MetaError| Error::Refused(error.to_string());
    let state = meta.state();
    if identity.is_founder && state.addresses.is_empty() {
        // An interrupted earlier start may have completed any of these steps.
        if let Err(why) = meta.bootstrap(address).await {
            tracing::debug!(why, "the metadata group is already initialized");
        }
        let name = settings.cluster.clone();
        meta.propose(Change::Found { id: identity.cluster, name }).await.map_err(to_error)?;
        let join = identity::joining(identity.cluster, settings, address);
        meta.join_first(join).await.map_err(to_error)?;
        return Ok(());
    }
    let mut states = meta.watch();
    let is_registered = |state: &Arc<MetaState>| state.addresses.contains_key(&identity.node);
    // The leader normally replicates the log to a new node quickly.
    if tokio::time::timeout(METADATA_WARNING_DELAY, states.wait_for(is_registered)).await.is_err() {
        tracing::warn!(
            "this node has not received the cluster metadata yet; it will start serving once the \
             leader reaches it"
        );
    }
    let state = match states.wait_for(is_registered).await {
        Ok(state) => Arc::clone(&state),
        // The metadata log has failed, and the node is about to shut down.
        Err(_) => return Ok(()),
    };
    warn_about_ignored_settings(&state, identity, settings);
    if state.addresses.get(&identity.node) != Some(address) {
        let (meta, node, address) = (meta.clone(), identity.node, address.clone());
        // Retry in the background, because the other nodes may still be starting.
        supervisor.spawn_finite("readdress", async move {
            while let Err(error) =
                meta.propose(Change::Readdress { node, address: address.clone() }).await
            {
                tracing::warn!(%error, "cannot publish this node's new address; retrying");
                report_error(error);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    Ok(())
}

/// Warns about settings that are ignored because they apply only when a node first joins.
fn warn_about_ignored_settings(state: &MetaState, identity: Identity, settings: &Settings) {
    let id = identity.node;
    if let Some(node) = state.cluster.node(id) {
        let registered = (&node.datacenter, &node.rack);
        let (datacenter, rack) = (&settings.datacenter, &settings.rack);
        if registered != (datacenter, rack) {
            tracing::warn!(
                "this node is registered in {}/{}, but its settings specify {datacenter}/{rack}; \
                 to move it, run `treering node set-location {} --datacenter {datacenter} --rack \
                 {rack}`",
                registered.0,
                registered.1,
                id.0
            );
        }
    }
    if let Some(replaced_id) = settings.replace
        && replaced_id != id.0
        && state.cluster.node(NodeId(replaced_id)).is_some()
    {
        tracing::warn!(
            "node {replaced_id} was not replaced, because this node is already a member of the \
             cluster; if node {replaced_id} is permanently dead, run `treering node remove \
             {replaced_id} --dead`"
        );
    }
}
