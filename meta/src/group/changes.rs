//! The changes that the parts of a node commit: keyspaces, splits, swaps, healing, the cluster
//! version, and the records of the autoscaler and the archive.
//!
//! Only the leader creates updates of the autoscaler. It checks each against its latest state, and
//! tags it with its term, so an update that outlives that term has no effect.
//!
//! Any node can propose a record of the archive. The state machine compares the revisions, so a
//! conflict also has a place in the log, up to which its proposer catches up.

use crate::base::error::MetaError;
use crate::group::handle::{CHANGE_TIMEOUT, Meta};
use crate::state::Outcome;
use crate::state::limits;
use crate::state::{Change, default_settings, released_tablets};
use crate::storage::entry::Payload;
use openraft::ServerState;
use std::sync::Arc;
use tokio::sync::watch;
use treering_archive::cluster::Record as ArchiveRecord;
use treering_dataplane::keyspace_names::DEFAULT_KEYSPACE;
use treering_replication::autoscale::{ConfigChange, Record, Update};
use treering_replication::balance::initial_count;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{
    ChangeRetention, Cluster, ClusterVersion, Command, Feature, FeatureCommand, HealingCommand,
    ReplicaSwap, Settings,
};

impl Meta {
    /// Returns the count for a new keyspace whose creator has not chosen one.
    pub fn initial_tablets(&self, settings: &Settings) -> Tablets {
        self.initial_tablets_in(&self.state().cluster, settings)
    }

    fn initial_tablets_in(&self, cluster: &Cluster, settings: &Settings) -> Tablets {
        match settings.can_split() {
            true => initial_count(cluster, &settings.factor, self.thread_count)
                .min(limits::placeable_max(cluster)),
            false => released_tablets(),
        }
    }

    /// Commits the founder's join, which creates the default keyspace and sets the newest version.
    pub async fn join_first(&self, join: Change) -> Result<(), MetaError> {
        let mut joined = (*self.state()).clone();
        // The leader reports why a join is invalid.
        joined.apply(&join);
        let tablets =
            self.initial_tablets_in(&joined.cluster, &default_settings(DEFAULT_KEYSPACE, 1));
        let version = ClusterVersion::NEWEST;
        self.propose_with_retry(Payload::FirstJoin { join, tablets, version }).await.map(drop)
    }

    /// Creates a keyspace, and returns whether this node serves it already. `is_fixed` is ignored
    /// while the cluster lacks splits.
    pub async fn create_keyspace(
        &self,
        settings: Settings,
        retention: Option<ChangeRetention>,
        is_fixed: bool,
    ) -> Result<bool, MetaError> {
        if is_fixed && settings.can_split() {
            let command = FeatureCommand::CreateFixedKeyspace(settings.clone(), retention);
            let created = self.change_feature(command).await;
            if !matches!(&created, Err(MetaError::Refused(it)) if *it == Feature::Splits.refusal())
            {
                return created;
            }
        }
        let payload = match retention {
            Some(_) => Payload::Feature(FeatureCommand::CreateKeyspace(settings, retention)),
            None => Payload::Change(Change::Command(Command::CreateKeyspace(settings))),
        };
        self.change_keyspace(payload).await
    }

    /// Like [`Meta::change`] of a keyspace. Returns whether this node serves the result already.
    pub async fn change_feature(&self, command: FeatureCommand) -> Result<bool, MetaError> {
        self.change_keyspace(Payload::Feature(command)).await
    }

    /// Raises the cluster version, and waits briefly until the live nodes serve it. It is refused
    /// unless every node responds, and supports `version`.
    pub async fn finalize_upgrade(&self, version: ClusterVersion) -> Result<(), MetaError> {
        if self.state().cluster.version() >= version {
            return Ok(());
        }
        // The leader repeats this check, but an older one could not even decode the proposal.
        self.leader.check_raise(version).await?;
        self.change_keyspace(Payload::raise(version)).await.map(drop)
    }

    /// Commits replica swaps, and waits until this node has applied them.
    pub async fn swap_replicas(&self, swaps: Vec<ReplicaSwap>) -> Result<(), MetaError> {
        self.commit_and_apply(Payload::Swaps(swaps)).await
    }

    /// Commits `command`, and waits until this node has applied it.
    pub async fn heal(&self, command: HealingCommand) -> Result<(), MetaError> {
        self.commit_and_apply(Payload::Heal(command)).await
    }

    /// Commits an automatic split or limit, and waits until this node has applied it.
    pub async fn commit_feature(&self, command: FeatureCommand) -> Result<(), MetaError> {
        self.commit_and_apply(Payload::Feature(command)).await
    }

    /// Returns the autoscaler's record. A later call of [`Meta::state`] is at least as new.
    pub fn autoscale(&self) -> Arc<Record> {
        self.leader.autoscale.borrow().clone()
    }

    /// Returns the current term if this node considers itself the leader.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        (metrics.state == ServerState::Leader).then_some(metrics.current_term)
    }

    /// Changes the autoscaler's settings through the leader, and waits until this node has applied
    /// the change.
    pub async fn configure_autoscale(&self, change: ConfigChange) -> Result<(), MetaError> {
        self.commit_and_apply(Payload::ConfigureAutoscale(change)).await
    }

    /// Commits `update` if this node is the leader and the update follows the current revision. It
    /// is never forwarded, so success also proves that this node has not been deposed.
    pub async fn update_autoscale(&self, update: Update) -> Result<(), MetaError> {
        let committing = async {
            let _guard = self.leader.change_lock.lock().await;
            let (term, _) = self.leader.latest_state().await?;
            self.leader.write_update(term, update).await
        };
        let committed = tokio::time::timeout(CHANGE_TIMEOUT, committing).await;
        committed.unwrap_or(Err(MetaError::NoLeader)).map(drop)
    }

    /// Returns the archive's record. A later call of [`Meta::state`] is at least as new.
    pub fn archive(&self) -> Arc<ArchiveRecord> {
        self.archive.borrow().clone()
    }

    /// Returns a receiver that holds the current record.
    pub fn watch_archive(&self) -> watch::Receiver<Arc<ArchiveRecord>> {
        self.archive.clone()
    }

    /// Commits `next` if its revision follows the current one, and returns whether it did. This
    /// node has then applied the log up to that decision.
    pub async fn replace_archive(&self, next: Arc<ArchiveRecord>) -> Result<bool, MetaError> {
        let (outcome, index) = self.propose_with_retry(Payload::Archive(next)).await?;
        self.await_applied(index).await;
        self.has_applied(index).then_some(outcome == Outcome::Done).ok_or(MetaError::NoLeader)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::state::raft_keyspaces::tests::join;
    use crate::{Address, Change};
    use treering_dataplane::base::clock::Clock;
    use treering_dataplane::net::dial::Dialer;
    use treering_lsm::{Db, Options};
    use treering_replication::base::ids::NodeId;

    pub(crate) fn record(revision: u64, target: &str) -> Arc<ArchiveRecord> {
        let mut record = ArchiveRecord::default();
        (record.revision, record.settings.target) = (revision, target.to_owned());
        Arc::new(record)
    }

    async fn single_node(db: &Db) -> Meta {
        let meta = Meta::start(db, NodeId(1), 1, Dialer::default(), Clock::start()).await.unwrap();
        meta.bootstrap(&Address::default()).await.unwrap();
        for change in [Change::Found { id: 1, name: "forest".to_owned() }, join(1, None)] {
            meta.change(change).await.unwrap();
        }
        meta
    }

    #[tokio::test]
    async fn only_the_next_revision_is_stored_and_only_the_first_changes_the_state() {
        let directory = tempfile::tempdir().unwrap();
        let meta = single_node(&Db::open(directory.path(), Options::default()).unwrap()).await;
        assert_eq!(meta.state().cluster.version(), ClusterVersion::V1);
        assert!(meta.replace_archive(record(1, "/oak")).await.unwrap());
        let state = meta.state();
        assert_eq!(state.cluster.version(), ClusterVersion::V3);
        for (revision, target, current) in [
            (1, "/elm", "/oak"),
            (3, "/elm", "/oak"),
            (2, "/ash", "/ash"),
            (2, "/ash", "/ash"),
            (1, "/oak", "/ash"),
        ] {
            let is_stored = meta.replace_archive(record(revision, target)).await.unwrap();
            assert_eq!((is_stored, &*meta.archive().settings.target), (target == current, current));
        }
        assert!(Arc::ptr_eq(&meta.state(), &state));
        meta.stop().await;
    }

    #[tokio::test]
    async fn record_is_refused_while_the_version_of_a_node_is_unknown() {
        let directory = tempfile::tempdir().unwrap();
        let meta = single_node(&Db::open(directory.path(), Options::default()).unwrap()).await;
        let (silent, mut change) =
            (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), join(2, None));
        if let Change::Join { address, .. } = &mut change {
            address.peer = silent.local_addr().unwrap().to_string();
        }
        meta.change(change).await.unwrap();
        let error = meta.replace_archive(record(1, "/oak")).await.unwrap_err();
        assert!(error.to_string().contains("later than 0.2.0"), "{error}");
        assert_eq!(meta.archive().revision, 0);
        assert_eq!(meta.state().cluster.version(), ClusterVersion::V1);
        meta.stop().await;
    }
}
