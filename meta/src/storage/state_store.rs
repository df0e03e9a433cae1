//! Persists the applied metadata state as a checkpoint followed by one delta per applied batch.
//!
//! ```text
//! "state"                     -> record with `Cluster::encode`
//! "state/" | log index u64 BE -> record with `Cluster::encode_delta`
//!
//! record: version u8 = 2 | header length u32 LE | header as JSON | cluster bytes
//! ```
//!
//! Once the deltas are larger than the checkpoint, one atomic batch replaces them all with a new
//! checkpoint.
//!
//! Version 1 stored the whole [`AppliedState`] as JSON under "state" and had no deltas. It is still
//! readable, and the first write replaces it with a checkpoint. Older builds refuse to open
//! version 2.

use crate::base::codec::{decode, encode};
use crate::state::{Address, MetaState};
use crate::storage::log::{DiskFullRetry, new_batch};
use openraft::{BasicNode, LogId, StoredMembership};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use treering_archive::cluster::Record as ArchiveRecord;
use treering_lsm::{Db, Error, Keyspace, ReadOptions, WriteOptions};
use treering_replication::autoscale::Record;
use treering_replication::base::ids::NodeId;
use treering_replication::cluster::{self, Cluster};

/// The storage engine keyspace that holds the Raft log and the applied state.
pub const KEYSPACE: &str = "meta";
const VERSION: u8 = 2;
const CHECKPOINT_KEY: &[u8] = b"state";
const DELTA_PREFIX: &[u8] = b"state/";

pub(crate) type Membership = StoredMembership<u64, BasicNode>;

/// The state and the position in the log that it reflects.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct AppliedState {
    pub(crate) last: Option<LogId<u64>>,
    pub(crate) membership: Membership,
    pub(crate) state: Arc<MetaState>,
    #[serde(default)]
    pub(crate) autoscale: Arc<Record>,
    #[serde(default)]
    pub(crate) archive: Arc<ArchiveRecord>,
}

/// Everything except the [`Cluster`]. A delta omits the parts that did not change.
#[derive(Deserialize, Serialize)]
struct Header {
    last: Option<LogId<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    membership: Option<Membership>,
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<Directory>,
    #[serde(skip_serializing_if = "Option::is_none")]
    autoscale: Option<Arc<Record>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    archive: Option<Arc<ArchiveRecord>>,
}

/// The fields of [`MetaState`] other than the cluster.
#[derive(Deserialize, PartialEq, Serialize)]
struct Directory {
    id: u64,
    name: String,
    addresses: BTreeMap<NodeId, Address>,
    tickets: BTreeMap<u64, NodeId>,
    last_node: u64,
}

impl Directory {
    fn of(state: &MetaState) -> Directory {
        let MetaState { id, name, cluster: _, addresses, tickets, last_node } = state.clone();
        Directory { id, name, addresses, tickets, last_node }
    }

    fn into_state(self, cluster: Cluster) -> MetaState {
        let Directory { id, name, addresses, tickets, last_node } = self;
        MetaState { id, name, cluster, addresses, tickets, last_node }
    }
}

/// Reads and writes the applied state.
pub(crate) struct StateStore {
    db: Db,
    keyspace: Keyspace,
    disk_retry: DiskFullRetry,
    /// Bytes of deltas that may be written before the next checkpoint.
    budget_bytes: usize,
}

impl StateStore {
    /// Returns the store and the state that it holds.
    pub(crate) fn load(
        db: Db,
        keyspace: Keyspace,
        disk_retry: DiskFullRetry,
    ) -> Result<(StateStore, AppliedState), String> {
        let to_message = |error: Error| error.to_string();
        let unreadable =
            "the cluster metadata cannot be read: it is corrupt or was written by a newer version";
        let (mut applied, mut budget_bytes) = (AppliedState::default(), 0);
        match keyspace.get(CHECKPOINT_KEY).map_err(to_message)? {
            None => {}
            Some(json) if json.starts_with(b"{") => applied = decode(&json).ok_or(unreadable)?,
            Some(record) => {
                budget_bytes = record.len();
                let read_cluster = |_, bytes: &[u8]| Cluster::decode(bytes).ok();
                applied = apply_record(applied, &record, read_cluster).ok_or(unreadable)?;
            }
        }
        let deltas = keyspace.range(delta_key(0)..delta_key(u64::MAX), &ReadOptions::default());
        for entry in deltas.map_err(to_message)? {
            let (_, record) = entry.map_err(to_message)?;
            budget_bytes = budget_bytes.saturating_sub(record.len());
            let read_cluster = |base: Cluster, bytes: &[u8]| base.apply_delta(bytes).ok();
            applied = apply_record(applied, &record, read_cluster).ok_or(unreadable)?;
        }
        Ok((StateStore { db, keyspace, disk_retry, budget_bytes }, applied))
    }

    /// Replaces `old`, which must be the stored state, with `new`. Returns the bytes written.
    ///
    /// The write is synced only if the version, the set of keyspaces or their features have
    /// changed: after a power failure a node must not serve a dropped keyspace while it waits for a
    /// leader.
    pub(crate) async fn save(
        &mut self,
        old: &AppliedState,
        new: &AppliedState,
    ) -> Result<usize, Error> {
        let (old_cluster, cluster) = (&old.state.cluster, &new.state.cluster);
        let directory = Directory::of(&new.state);
        let header = Header {
            last: new.last,
            membership: (old.membership != new.membership).then(|| new.membership.clone()),
            directory: (Directory::of(&old.state) != directory).then_some(directory),
            autoscale: (old.autoscale != new.autoscale).then(|| Arc::clone(&new.autoscale)),
            archive: (old.archive != new.archive).then(|| Arc::clone(&new.archive)),
        };
        let mut record = encode_record(&header, &cluster.encode_delta(old_cluster));
        let mut batch = new_batch();
        let index = new.last.filter(|_| new.last > old.last).map(|last| last.index);
        if let Some((index, remaining)) = index.zip(self.budget_bytes.checked_sub(record.len())) {
            self.budget_bytes = remaining;
            batch.put(&self.keyspace, &delta_key(index), &record)?;
        } else {
            let membership = Some(new.membership.clone());
            let directory = Some(Directory::of(&new.state));
            let autoscale = Some(Arc::clone(&new.autoscale));
            let archive = (new.archive.revision > 0).then(|| Arc::clone(&new.archive));
            let header = Header { membership, directory, autoscale, archive, ..header };
            record = encode_record(&header, &cluster.encode());
            self.budget_bytes = record.len();
            batch.put(&self.keyspace, CHECKPOINT_KEY, &record)?;
            batch.delete_range(&self.keyspace, delta_key(0)..delta_key(u64::MAX))?;
        }
        let has_same_keyspaces = have_same_keyspaces(cluster, old_cluster);
        let options =
            if has_same_keyspaces { WriteOptions::default() } else { WriteOptions::sync() };
        self.disk_retry.write(|| self.db.write(&batch, &options)).await?;
        Ok(record.len())
    }
}

/// Returns whether two states have the same version and keyspaces, with the same features and
/// tablet counts.
fn have_same_keyspaces(one: &Cluster, other: &Cluster) -> bool {
    let features = |(id, it): (_, &cluster::Keyspace)| {
        (
            id,
            it.change_retention(),
            it.first_tablets(),
            it.settings().tablets,
            it.splits_automatically(),
        )
    };
    one.version() == other.version()
        && one.keyspaces().map(features).eq(other.keyspaces().map(features))
}

fn delta_key(index: u64) -> Vec<u8> {
    [DELTA_PREFIX, &index.to_be_bytes()].concat()
}

fn encode_record(header: &Header, cluster: &[u8]) -> Vec<u8> {
    let header = encode(header);
    [&[VERSION], &(header.len() as u32).to_le_bytes()[..], &header, cluster].concat()
}

/// Returns `base` updated by `record`, or `None` if the record cannot be decoded.
fn apply_record(
    base: AppliedState,
    record: &[u8],
    read_cluster: impl FnOnce(Cluster, &[u8]) -> Option<Cluster>,
) -> Option<AppliedState> {
    let (length, rest) = record.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let (header, cluster) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let header: Header = decode(header)?;
    let directory = header.directory.unwrap_or_else(|| Directory::of(&base.state));
    let cluster = read_cluster(Arc::unwrap_or_clone(base.state).cluster, cluster)?;
    let membership = header.membership.unwrap_or(base.membership);
    Some(AppliedState {
        last: header.last,
        membership,
        state: Arc::new(directory.into_state(cluster)),
        autoscale: header.autoscale.unwrap_or(base.autoscale),
        archive: header.archive.unwrap_or(base.archive),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::changes::tests::record;
    use crate::{Change, default_settings};
    use openraft::CommittedLeaderId;
    use treering_lsm::Options;
    use treering_replication::cluster::Command;

    fn open(db: &Db) -> (StateStore, AppliedState) {
        StateStore::load(db.clone(), db.default_keyspace().clone(), DiskFullRetry::default())
            .unwrap()
    }

    fn apply_command(applied: &AppliedState, command: Command) -> AppliedState {
        let mut state = MetaState::clone(&applied.state);
        state.apply(&Change::Command(command)).into_result().unwrap();
        let index = applied.last.map_or(0, |last| last.index + 1);
        let last = Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        AppliedState { last, state: Arc::new(state), ..applied.clone() }
    }

    fn add_node(rack: String) -> Command {
        Command::AddNode { weight: 100, datacenter: "dc1".to_owned(), rack }
    }

    #[tokio::test]
    async fn bytes_written_are_proportional_to_the_changes() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        let (mut store, mut applied) = open(&db);
        let creates = (0..100)
            .map(|number| Command::CreateKeyspace(default_settings(&number.to_string(), 1)));
        let mut bytes = 0;
        for (step, command) in [add_node("r".to_owned())].into_iter().chain(creates).enumerate() {
            let mut next = apply_command(&applied, command);
            if step % 7 == 0 {
                next.autoscale = Arc::new(next.autoscale.update().record);
            }
            if step % 40 == 1 {
                next.archive = record(next.archive.revision + 1, "/oak");
            }
            bytes += store.save(&applied, &next).await.unwrap();
            applied = next;
            if step % 10 == 0 {
                let (reopened, loaded) = open(&db);
                assert_eq!(loaded, applied);
                store = reopened;
            }
        }
        // Rewriting the state each time would take 50 times its final size.
        assert!(bytes < 4 * applied.state.cluster.encode().len(), "{bytes} bytes");
    }

    #[tokio::test]
    async fn version_1_is_migrated_by_one_atomic_write() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        let old = apply_command(&AppliedState::default(), add_node("r".to_owned()));
        db.default_keyspace().put(CHECKPOINT_KEY, &encode(&old)).unwrap();
        // Loading writes nothing, so a crash before the first save leaves version 1 intact.
        assert_eq!(open(&db).1, old);
        assert_eq!(db.default_keyspace().get(CHECKPOINT_KEY).unwrap().unwrap()[..], encode(&old));

        let new = apply_command(&old, Command::StopMoves);
        open(&db).0.save(&old, &new).await.unwrap();
        assert_eq!(open(&db).1, new);
        let record = db.default_keyspace().get(CHECKPOINT_KEY).unwrap().unwrap();
        assert!(
            decode::<AppliedState>(&record).is_none(),
            "an older build would read a stale state"
        );
    }

    #[tokio::test]
    async fn state_that_version_1_could_not_store_is_stored() {
        let directory = tempfile::tempdir().unwrap();
        let db = Db::open(directory.path(), Options::default()).unwrap();
        // Version 1 wrote each of these bytes as "122,", which exceeds the 64 MiB value limit.
        let (mut store, empty) = open(&db);
        let huge = apply_command(&empty, add_node("z".repeat(17 << 20)));
        store.save(&empty, &huge).await.unwrap();
        assert!(open(&db).1 == huge);
    }

    #[test]
    fn snapshots_and_recoveries_neither_lose_nor_add_features() {
        use crate::state::raft_keyspaces::tests::state_with;
        use crate::state::{Outcome, generation::Generation, recovered::recovered};
        use cluster::{ChangeRetention, ClusterVersion, FeatureCommand, RAFT};
        use treering_replication::base::token::Tablets;
        let mut state = state_with(RAFT, 3);
        let id = state.cluster.find_keyspace("locks").unwrap();
        let keep_changes = FeatureCommand::KeepChanges(id, Some(ChangeRetention::new(5000)));
        state.apply(&Change::Command(Command::CreateKeyspace(default_settings("wide", 3))));
        let (id, count) =
            (state.cluster.find_keyspace("wide").unwrap(), Tablets::new(512).unwrap());
        let split = FeatureCommand::SetTablets { id, count, is_fixed: Some(true) };
        let commands = [Some(FeatureCommand::ExtendRaft), Some(keep_changes), Some(split)];
        for (step, command) in [None].into_iter().chain(commands).chain([None]).enumerate() {
            if step == 4 {
                let before = state.cluster.clone();
                state.cluster.raise(ClusterVersion::NEWEST);
                assert!(!have_same_keyspaces(&before, &state.cluster));
            }
            if let Some(command) = command {
                let before = state.cluster.clone();
                assert_eq!(state.apply_feature(&command), Outcome::Done);
                assert!(!have_same_keyspaces(&before, &state.cluster));
            }
            let recover = |it| recovered(state.clone(), &[2, 3].map(NodeId).into(), it).unwrap();
            let snapshot = decode(&encode(&state)).unwrap();
            for copy in [snapshot, recover(None), recover(Some(Generation(1001)))] {
                assert!(have_same_keyspaces(&copy.cluster, &state.cluster));
            }
        }
    }
}
