//! Chooses the tablet counts of new keyspaces, and commits automatic splits.

use super::entry::Payload;
use super::error::MetaError;
use super::handle::Meta;
use super::peers::EXTENDED_RAFT_PROTOCOL;
use super::state::{Change, default_settings, released_tablets};
use super::{features, limits};
use treering_dataplane::keyspace_names::DEFAULT_KEYSPACE;
use treering_replication::balance::initial_count;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{ChangeRetention, Cluster, Command, FeatureCommand, Settings};

impl Meta {
    /// Returns the count for a new keyspace whose creator has not chosen one.
    pub(crate) fn initial_tablets(&self, settings: &Settings) -> Tablets {
        self.initial_tablets_in(&self.state().cluster, settings)
    }

    fn initial_tablets_in(&self, cluster: &Cluster, settings: &Settings) -> Tablets {
        match settings.can_split() {
            true => initial_count(cluster, &settings.factor, self.thread_count)
                .min(limits::placeable_max(cluster)),
            false => released_tablets(),
        }
    }

    /// Commits the founder's join, which creates the default keyspace.
    pub(crate) async fn join_first(&self, join: Change) -> Result<(), MetaError> {
        let mut joined = (*self.state()).clone();
        // The leader reports why a join is invalid.
        joined.apply(&join);
        let tablets =
            self.initial_tablets_in(&joined.cluster, &default_settings(DEFAULT_KEYSPACE, 1));
        self.propose_with_retry(Payload::FirstJoin { join, tablets }).await.map(drop)
    }

    /// Creates a keyspace, and returns whether this node serves it already. `is_fixed` is ignored
    /// while a node may run 0.2.0, whose cluster state cannot store it.
    pub(crate) async fn create_keyspace(
        &self,
        settings: Settings,
        retention: Option<ChangeRetention>,
        is_fixed: bool,
    ) -> Result<bool, MetaError> {
        if is_fixed && settings.can_split() {
            let command = FeatureCommand::CreateFixedKeyspace(settings.clone(), retention);
            let created = self.change_feature(command).await;
            if retention.is_some() || !created.as_ref().is_err_and(features::is_unsupported) {
                return created;
            }
        }
        let payload = match retention {
            Some(_) => Payload::Feature(FeatureCommand::CreateKeyspace(settings, retention)),
            None => Payload::Change(Change::Command(Command::CreateKeyspace(settings))),
        };
        self.change_keyspace(payload).await
    }

    /// Returns whether every node supports splits. Only the leader knows all versions.
    pub(crate) fn can_split(&self) -> bool {
        self.state().cluster.has_extended_raft() || self.leader.all_support(EXTENDED_RAFT_PROTOCOL)
    }

    /// Commits an automatic split, and waits until this node has applied it.
    pub(crate) async fn split(&self, command: FeatureCommand) -> Result<(), MetaError> {
        self.commit_and_apply(Payload::Feature(command)).await
    }
}
