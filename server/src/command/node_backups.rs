//! A set of node backups as the source of a restore. The databases are opened read-only, and
//! their records are merged. A tablet of a raft keyspace comes from one of them.

use crate::node::backup::checkpoint;
use crate::node::identity::{self, Identity};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_cli::base::exit::{CommandError, Exit, Result};
use treering_cli::restore::{Contents, Definition, Retention, Source, Visitor};
use treering_dataplane::base::clock::Clock;
use treering_dataplane::copies::{BackupVisitor, Visited};
use treering_lsm::{Db, Options};
use treering_meta::StoredMeta;
use treering_replication::base::ids::{KeyspaceId, NodeId, TabletId};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Feature, Keyspace};
use treering_replication::placement::ReplicationFactor;
use treering_replication::quorum::offline::{NodeStore, ReadError};
use treering_replication::raft::offline::{StoredReplica, Transactions};
use treering_replication::version::Conflict;

struct NodeBackup {
    path: PathBuf,
    db: Db,
    store: NodeStore,
    identity: Identity,
    cluster: Cluster,
    /// False if the set has a later backup of the same node.
    is_latest: bool,
    /// It has what the node stored before this time: 0 if unknown, and `u64::MAX` for everything.
    complete_until_us: u64,
}

struct NodeBackups {
    backups: Vec<NodeBackup>,
    /// The newest cluster state in any backup.
    cluster: Cluster,
    /// For each of its keyspaces, the largest count in any backup.
    tablets: BTreeMap<KeyspaceId, Tablets>,
    transactions: Transactions,
}

fn unreadable(cause: impl Display) -> CommandError {
    Exit::Failed.with_message(format!(
        "cannot read a node backup: {cause}; copy it again, or restore without it"
    ))
}

/// Opens one or more backups. Fails if they belong to different clusters.
pub(super) fn open(paths: &[PathBuf]) -> Result<Arc<dyn Source>> {
    Ok(Arc::new(NodeBackups::open(paths)?))
}

impl NodeBackup {
    fn open(path: &Path) -> Result<NodeBackup> {
        let failed = |cause: &dyn Display| unreadable(format!("{}: {cause}", path.display()));
        let db = Db::open_read_only(path, Options::default()).map_err(|error| failed(&error))?;
        let stored = identity::stored(&db).map_err(|error| failed(&error))?;
        let (identity, _) = stored.ok_or_else(|| failed(&"it belongs to no cluster"))?;
        let store = NodeStore::new(db.clone(), path.display().to_string());
        let cluster = store.cluster().map_err(unreadable)?;
        Ok(NodeBackup {
            path: path.to_owned(),
            db,
            store,
            identity,
            cluster,
            is_latest: false,
            complete_until_us: 0,
        })
    }
}

/// Returns the number of tablets to restore. Raft groups can be ahead of their node's stored state.
fn largest_count(backups: &[NodeBackup], id: KeyspaceId, keyspace: &Keyspace) -> Result<Tablets> {
    let mut tablets = keyspace.settings().tablets;
    for NodeBackup { store, .. } in backups.iter().filter(|_| keyspace.settings().uses_consensus())
    {
        let stored = StoredReplica::stored_tablets(store, id, keyspace.first_tablets());
        tablets = tablets.max(stored.map_err(unreadable)?);
    }
    Ok(tablets)
}

/// Returns the replicas of one of `tablets`, which are at least as many as the keyspace has.
fn replicas_of(keyspace: &Keyspace, tablets: Tablets, tablet: TabletId) -> &[NodeId] {
    let ancestor = tablets.overlapping(tablet, keyspace.settings().tablets).start;
    keyspace.tablet(TabletId(ancestor)).members().read
}

impl NodeBackups {
    fn open(paths: &[PathBuf]) -> Result<NodeBackups> {
        // If this fails, the error that matters is that of a file that cannot be opened.
        let _ = rlimit::increase_nofile_limit(u64::MAX);
        let mut backups =
            paths.iter().map(|path| NodeBackup::open(path)).collect::<Result<Vec<_>>>()?;
        let cluster_id = backups[0].identity.cluster;
        if let Some(other) = backups.iter().find(|it| it.identity.cluster != cluster_id) {
            return Err(Exit::Failed.with_message(format!(
                "{} and {} are backups of different clusters; restore them separately",
                backups[0].path.display(),
                other.path.display()
            )));
        }
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.db.snapshot().sequence()));
        let mut nodes = BTreeSet::new();
        backups.iter_mut().for_each(|it| it.is_latest = nodes.insert(it.identity.node));
        let newest = backups.iter().map(|it| &it.cluster).max_by_key(|cluster| cluster.epoch());
        let cluster = newest.cloned().unwrap_or_default();
        let count = |(id, keyspace)| Ok((id, largest_count(&backups, id, keyspace)?));
        let tablets = cluster.keyspaces().map(count).collect::<Result<_>>()?;
        let mut set =
            NodeBackups { backups, cluster, tablets, transactions: Transactions::default() };
        if set.cluster.allows(Feature::Transactions) {
            set.date_backups()?;
        }
        // A log can have transactions before its node has stored the state that allows them.
        let compared = Transactions::compare(
            &set.cluster,
            |id| set.tablets[&id],
            |id, it| set.raft_replica(id, it),
        );
        set.transactions = compared.map_err(unreadable)?;
        Ok(set)
    }

    /// Determines how recent each backup is. One without a marker is the final state of its node,
    /// unless another has seen that node make further progress.
    fn date_backups(&mut self) -> Result<()> {
        let load = |NodeBackup { db, path, .. }: &NodeBackup| {
            let marks = StoredMeta::load(db, Clock::start()).map(|stored| stored.marks);
            marks.map_err(|error| unreadable(format!("{}: {error}", path.display())))
        };
        let marks = self.backups.iter().map(load).collect::<Result<Vec<_>>>()?;
        for (backup, own) in self.backups.iter_mut().zip(&marks) {
            let is_stale = marks.iter().any(|it| own.lacks(it.of(backup.identity.node).as_ref()));
            let unmarked_us = if is_stale || !backup.is_latest { 0 } else { u64::MAX };
            backup.complete_until_us = checkpoint::started_us(&backup.path).unwrap_or(unmarked_us);
        }
        Ok(())
    }

    fn latest(&self) -> impl Iterator<Item = &NodeBackup> {
        self.backups.iter().filter(|backup| backup.is_latest)
    }

    fn describe_local(&self, id: KeyspaceId, mut contents: Contents) -> Result<Contents> {
        for backup in self.latest() {
            if backup.store.entries(id).map_err(unreadable)?.next().is_some() {
                contents.parts.push(Some(backup.identity.node.0));
            }
        }
        contents.parts.sort_unstable();
        let is_absent = |node: &NodeId| self.latest().all(|it| it.identity.node != *node);
        let absent_nodes = self.cluster.nodes().map(|node| node.id).filter(is_absent);
        contents.absent_nodes = absent_nodes.map(|node| node.0).collect();
        Ok(contents)
    }

    fn describe_coverage(
        &self,
        id: KeyspaceId,
        keyspace: &Keyspace,
        mut contents: Contents,
    ) -> Result<Contents> {
        let (first, tablets) = (keyspace.first_tablets(), self.tablets[&id]);
        // The nodes that had a complete replica of each tablet when they were backed up.
        let mut holders = vec![Vec::new(); tablets.count() as usize];
        for NodeBackup { store, cluster, identity: Identity { node, .. }, .. } in &self.backups {
            let Ok(as_stored) = cluster.keyspace(id) else { continue };
            let rebuilding = store.rebuilding_tablets(id).map_err(unreadable)?;
            let has_all = |index: u32| {
                let tablet = as_stored.tablet(TabletId(index));
                let is_replica =
                    tablet.members().read.contains(node) || tablet.sources().contains(node);
                is_replica && !rebuilding.contains(&TabletId(index))
            };
            for (index, holders) in tablets.all().zip(&mut holders) {
                let is_complete = match contents.definition.is_raft() {
                    true => StoredReplica::open_covering(store, id, first, tablets, index)
                        .map_err(unreadable)?
                        .is_some(),
                    false => tablets.overlapping(index, as_stored.settings().tablets).all(has_all),
                };
                if is_complete {
                    holders.push(*node);
                }
            }
        }
        for (index, holders) in tablets.all().zip(holders) {
            let replicas = replicas_of(keyspace, tablets, index);
            // Half of the replicas include one of every majority.
            let count = replicas.iter().filter(|node| holders.contains(node)).count();
            if holders.is_empty() {
                contents.missing_tablets.push(index.0);
            } else if 2 * count < replicas.len() {
                contents.minority_tablets.push(index.0);
            }
        }
        Ok(contents)
    }

    /// Returns the best replica of a raft tablet, or `None` if no backup has a complete one. It has
    /// every entry that was committed before the time that is returned with it.
    fn raft_replica(
        &self,
        id: KeyspaceId,
        tablet: TabletId,
    ) -> std::result::Result<Option<(StoredReplica<'_>, u64)>, ReadError> {
        let Ok(keyspace) = self.cluster.keyspace(id) else { return Ok(None) };
        let (first, tablets) = (keyspace.first_tablets(), self.tablets[&id]);
        let voters = replicas_of(keyspace, tablets, tablet);
        let (mut best, mut times_us) = (None, vec![0; voters.len()]);
        for backup in &self.backups {
            let replica = StoredReplica::open_covering(&backup.store, id, first, tablets, tablet)?;
            let Some(replica) = replica else { continue };
            best = StoredReplica::most_recent(best.into_iter().chain([replica]));
            if let Some(index) = voters.iter().position(|node| *node == backup.identity.node) {
                times_us[index] = backup.complete_until_us.max(times_us[index]);
            }
        }
        // The later half of the replicas includes one of every majority.
        times_us.sort_unstable();
        Ok(best.map(|replica| (replica, times_us.get(voters.len() / 2).copied().unwrap_or(0))))
    }

    fn read_entries(
        &self,
        id: KeyspaceId,
        keyspace: &Keyspace,
        node: Option<u64>,
        mut visitor: BackupVisitor<'_>,
    ) -> Visited {
        if let Some(backup) = self.latest().find(|it| Some(it.identity.node.0) == node) {
            return visitor.read_local(&backup.store, id);
        }
        if keyspace.settings().uses_consensus() {
            let tablets = self.tablets[&id];
            return tablets.all().try_for_each(|tablet| {
                // A missing tablet has been reported as a loss.
                let Some((mut replica, _)) = self.raft_replica(id, tablet)? else { return Ok(()) };
                self.transactions.complete(&mut replica);
                visitor.read_raft(replica, tablets)
            });
        }
        let mut sources = Vec::new();
        for backup in &self.backups {
            sources.extend(backup.store.sources(id, backup.is_latest)?);
        }
        visitor.read_quorum(sources, keyspace.settings())
    }
}

fn definition(keyspace: &Keyspace, tablets: Tablets) -> Definition {
    let (settings, retention) = (keyspace.settings(), keyspace.change_retention());
    let mut definition = Definition::default();
    definition.name = settings.name.clone();
    definition.sloppy = settings.engine == treering_replication::quorum::SLOPPY_QUORUM;
    definition.engine = if definition.sloppy { "quorum" } else { &settings.engine }.to_owned();
    definition.tablets = tablets.count();
    definition.has_fixed_tablets = settings.can_split() && !keyspace.splits_automatically();
    definition.last_writer_wins = settings.conflict == Conflict::LastWriterWins;
    definition.change_retention =
        retention.map(|it| Retention::new(it.keep_ms, it.bytes_max, it.has_old_values));
    match &settings.factor {
        ReplicationFactor::Total(count) => definition.replicas = u32::from(*count),
        ReplicationFactor::PerDatacenter(counts) => {
            let counts = counts.iter().map(|(name, count)| (name.clone(), u32::from(*count)));
            definition.datacenters = counts.collect();
        }
    }
    definition
}

impl Source for NodeBackups {
    fn identity(&self) -> String {
        let of = |it: &NodeBackup| (it.identity.node.0, it.db.snapshot().sequence());
        let backups = BTreeSet::from_iter(self.backups.iter().map(of));
        format!("{} {backups:?}", self.backups[0].identity.cluster)
    }

    fn keyspaces(&self) -> Result<Vec<Contents>> {
        let describe = |(id, keyspace): (KeyspaceId, &Keyspace)| {
            let mut contents = Contents::new(definition(keyspace, self.tablets[&id]));
            contents.may_divide_transaction = self.transactions.may_be_divided(id);
            match contents.definition.is_local() {
                true => self.describe_local(id, contents),
                false => self.describe_coverage(id, keyspace, contents),
            }
        };
        self.cluster.keyspaces().map(describe).collect()
    }

    fn verify_files(&self) -> Result<()> {
        self.backups.iter().try_for_each(|NodeBackup { db, path, .. }| {
            db.verify().map_err(|error| unreadable(format!("{}: {error}", path.display())))
        })
    }

    fn read(&self, keyspace: &str, node: Option<u64>, visit: &mut Visitor<'_>) -> Result<()> {
        let id = self.cluster.find_keyspace(keyspace).map_err(unreadable)?;
        let keyspace = self.cluster.keyspace(id).map_err(unreadable)?;
        let mut result = Ok(());
        let mut visit = |entry| {
            result = visit(entry);
            result.is_ok()
        };
        match self.read_entries(id, keyspace, node, BackupVisitor(&mut visit)) {
            Err(Some(error)) => Err(unreadable(error)),
            Err(None) | Ok(()) => result,
        }
    }
}
