//! The state of one keyspace: its settings, the current replicas of each tablet (token range), and
//! the target placement (the *goal*).
//!
//! [`Keyspace::advance`] migrates the tablets towards the goal. The parent module describes the
//! phases of a migration.

use super::consensus::FOUNDING_EPOCH;
use super::exclusion::{take_allowed, without};
use super::features::ChangeRetention;
use super::limits::ReplicaLimits;
use super::split::Splits;
use super::tablet::{Phase, Tablet};
use crate::base::error::{Error, Result};
use crate::base::ids::{Epoch, NodeId, TabletId};
use crate::base::planted::{Bug, planted};
use crate::base::token::{Tablets, Token};
use crate::placement::{
    NodeSpec, Placement, ReplicationFactor, Request, Spread, place, place_within,
};
use crate::version::Conflict;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

/// Maximum length of a keyspace name.
pub const NAME_BYTES_MAX: usize = 128;
/// The default for [`Settings::retry_ms`].
pub const RETRY_MS: u32 = 60_000;
/// The minimum for [`Settings::retry_ms`], which also caps the timeout of every request.
const RETRY_MS_MIN: u32 = 1000;
/// Maximum number of tablets of a keyspace that one node copies concurrently. More would not finish
/// sooner, and each copy delays tombstone garbage collection.
const CONCURRENT_COPIES_MAX: usize = 4;

/// The settings of a keyspace. Only the replication factor and the tablet count can change.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// The keyspace name, 1 to [`NAME_BYTES_MAX`] bytes.
    pub name: String,
    /// The name of the replication engine: `quorum`, `raft`, `local` or a custom engine.
    pub engine: String,
    /// The number of replicas of each tablet (N).
    pub factor: ReplicationFactor,
    /// The current number of tablets, which grows when they split.
    pub tablets: Tablets,
    /// How concurrent writes are resolved.
    pub conflict: Conflict,
    /// How long after its first attempt a write may be retried, and the maximum timeout of a
    /// request. At least 1000. Use [`RETRY_MS`] unless clients retry for longer.
    ///
    /// Tombstones are kept for this long too, because a replica that has purged a key cannot
    /// recognize a retried write to it.
    pub retry_ms: u32,
}

/// The replicated metadata of a keyspace: its settings and the replicas of its tablets.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Keyspace {
    pub(super) settings: Settings,
    /// The target placement.
    pub(super) goal: Arc<Placement>,
    /// The current state of each tablet, in ring order.
    pub(super) tablets: Vec<Tablet>,
    /// The previous replication factor, kept after a change until all tablets have reached the
    /// goal.
    pub(super) old_factor: Option<ReplicationFactor>,
    /// The nodes that the goal avoids. Only the encodings of the cluster state store them.
    #[serde(skip)]
    pub(super) excluded: BTreeSet<NodeId>,
    /// It is stored like `excluded`.
    #[serde(skip)]
    pub(super) retention: Option<ChangeRetention>,
    /// It is stored like `excluded`.
    #[serde(skip)]
    pub(super) splits: Splits,
    /// It is stored like `excluded`.
    #[serde(skip)]
    pub(super) limits: ReplicaLimits,
    #[serde(skip)]
    progress: ProgressCache,
}

/// A summary of the keyspace's migrations, derived from its tablets.
struct Progress {
    /// Tablets that are not settled.
    moving: Vec<TabletId>,
    moves_left: usize,
    splits_left: usize,
}

/// Holds the [`Progress`] once it is computed. It is not part of the keyspace's value: clones start
/// empty and comparisons ignore it.
#[derive(Default)]
struct ProgressCache(OnceLock<Progress>);

impl Clone for ProgressCache {
    fn clone(&self) -> ProgressCache {
        ProgressCache::default()
    }
}

impl PartialEq for ProgressCache {
    fn eq(&self, _: &ProgressCache) -> bool {
        true
    }
}

impl Eq for ProgressCache {}

impl std::fmt::Debug for ProgressCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ProgressCache")
    }
}

impl Keyspace {
    /// Returns the keyspace for modification, copying it first if another state shares it.
    pub(super) fn make_mut(shared: &mut Arc<Keyspace>) -> &mut Keyspace {
        let keyspace = Arc::make_mut(shared);
        keyspace.progress = ProgressCache::default();
        keyspace
    }

    pub(super) fn new(
        settings: Settings,
        nodes: &[NodeSpec],
        excluded: BTreeSet<NodeId>,
        epoch: Epoch,
    ) -> Result<Keyspace> {
        let name = &settings.name;
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            let detail = format!("must be 1 to {NAME_BYTES_MAX} bytes long, got {}", name.len());
            return Err(Error::invalid_setting("keyspace name", detail));
        }
        if settings.retry_ms < RETRY_MS_MIN {
            let detail = format!("must be at least {RETRY_MS_MIN}, got {}", settings.retry_ms);
            return Err(Error::invalid_setting("retry_ms", detail));
        }
        let (factor, tablets) = (&settings.factor, settings.tablets);
        let nodes = &without(nodes, &excluded);
        let goal = place(&Request { nodes, factor, tablets, holders: &[] })?;
        let epoch = if settings.uses_consensus() { FOUNDING_EPOCH } else { epoch };
        let tablets =
            goal.lists().map(|(_, replicas)| Tablet::settled(replicas.to_vec(), epoch)).collect();
        let (goal, progress) = (Arc::new(goal), ProgressCache::default());
        Ok(Keyspace {
            settings,
            goal,
            tablets,
            old_factor: None,
            excluded,
            retention: None,
            splits: Splits::default(),
            limits: ReplicaLimits::default(),
            progress,
        })
    }

    /// Returns whether the keyspace satisfies the invariants that commands maintain. Used to
    /// validate decoded data.
    pub(super) fn is_valid(&self) -> bool {
        self.has_matching_counts() && self.tablets.iter().all(Tablet::is_valid)
    }

    /// Returns whether the settings, the goal and the tablet list agree on the number of tablets.
    pub(super) fn has_matching_counts(&self) -> bool {
        let count = self.settings.tablets.count();
        self.tablets.len() == count as usize && self.goal.tablets().count() == count
    }

    /// Returns the keyspace's settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the target placement, which the tablets migrate towards.
    pub fn goal(&self) -> &Placement {
        &self.goal
    }

    /// Returns the tablet that contains `token`.
    #[inline]
    pub fn tablet_of(&self, token: Token) -> TabletId {
        self.settings.tablets.of(token)
    }

    /// Returns the state of a tablet.
    ///
    /// # Panics
    /// If the tablet does not exist.
    #[inline]
    pub fn tablet(&self, tablet: TabletId) -> &Tablet {
        &self.tablets[tablet.0 as usize]
    }

    /// Returns whether the tablet exists.
    pub fn has_tablet(&self, tablet: TabletId) -> bool {
        tablet.0 < self.settings.tablets.count()
    }

    /// Returns all tablets in ring order.
    pub fn tablets(&self) -> impl Iterator<Item = (TabletId, &Tablet)> {
        self.settings.tablets.all().zip(&self.tablets)
    }

    /// Returns the number of tablets that are migrating or waiting to migrate.
    pub fn moves_left(&self) -> usize {
        self.progress().moves_left
    }

    /// Returns the number of tablets whose Raft groups have not completed the latest split.
    pub fn splits_left(&self) -> usize {
        self.progress().splits_left
    }

    /// Returns the tablets that are copying or have switched.
    pub(crate) fn moving(&self) -> impl Iterator<Item = &Tablet> {
        self.progress().moving.iter().map(|id| self.tablet(*id))
    }

    fn progress(&self) -> &Progress {
        self.progress.0.get_or_init(|| {
            let moving = self.tablets().filter(|(_, tablet)| tablet.phase != Phase::Settled);
            let moving = moving.map(|(id, _)| id).collect();
            let splits_left = self.settings.tablets.all().filter(|id| self.awaits_split(*id));
            Progress {
                moving,
                moves_left: self.count_moves_left(),
                splits_left: splits_left.count(),
            }
        })
    }

    pub(super) fn count_moves_left(&self) -> usize {
        let is_at_goal =
            |tablet: &Tablet, goal| tablet.phase == Phase::Settled && same_nodes(&tablet.old, goal);
        self.tablets
            .iter()
            .zip(self.goal.lists())
            .filter(|(tablet, goal)| !is_at_goal(tablet, goal.1))
            .count()
    }

    /// Returns whether `node` is a replica of any tablet.
    pub fn is_held_by(&self, node: NodeId) -> bool {
        self.tablets.iter().any(|tablet| tablet.members().contains(node))
    }

    pub(super) fn set_factor(
        &mut self,
        factor: &ReplicationFactor,
        nodes: &[NodeSpec],
    ) -> Result<()> {
        let old_factor = std::mem::replace(&mut self.settings.factor, factor.clone());
        self.old_factor.get_or_insert(old_factor);
        self.update_goal(nodes)
    }

    /// Ends the exclusions of removed nodes, and those that leave too few nodes. Returns `nodes`
    /// with the weights that the placement uses.
    fn apply_exclusions(&mut self, nodes: &[NodeSpec]) -> Vec<NodeSpec> {
        let members = nodes.iter().map(|node| node.id).filter(|id| self.excluded.contains(id));
        // A node that still has replicas is the better one to keep.
        let (mut holders, mut candidates): (Vec<_>, _) =
            members.partition(|it| self.is_held_by(*it));
        candidates.append(&mut holders);
        let fits =
            |excluded: &_| Spread::of(&without(nodes, excluded), &self.settings.factor).is_ok();
        self.excluded = take_allowed(candidates, fits);
        without(nodes, &self.excluded)
    }

    /// Recomputes the target placement for `nodes` and the current replication factor.
    pub(super) fn update_goal(&mut self, nodes: &[NodeSpec]) -> Result<()> {
        self.splits.has_coarse_goal = false;
        let nodes = &self.apply_exclusions(nodes);
        // Start from the actual replicas, not the previous goal, which may not have been reached.
        let holders: Vec<Vec<NodeId>> = self.tablets.iter().map(Tablet::holders).collect();
        let holders: Vec<&[NodeId]> = holders.iter().map(Vec::as_slice).collect();
        self.goal = Arc::new(self.place(nodes, &holders)?);
        self.limits.retain(|id| nodes.iter().any(|node| node.id == id));
        Ok(())
    }

    fn place(&self, nodes: &[NodeSpec], holders: &[&[NodeId]]) -> Result<Placement> {
        let (factor, tablets) = (&self.settings.factor, self.settings.tablets);
        let limits = self.limits.counts(tablets.count());
        place_within(&Request { nodes, factor, tablets, holders }, &limits)
    }

    /// Makes the current replicas the target placement, but still replaces removed nodes. Tablets
    /// that have already switched complete their migration.
    pub(super) fn stop_moves(&mut self, nodes: &[NodeSpec]) -> Result<()> {
        let lists = self.tablets.iter().map(|tablet| match tablet.phase {
            Phase::Settled | Phase::Copying => &tablet.old,
            Phase::Switched => &tablet.new,
        });
        let replica_counts = lists.clone().map(Vec::len);
        let (min_count, max_count) =
            (replica_counts.clone().min().unwrap_or(0), replica_counts.max().unwrap_or(0));
        if min_count != max_count {
            let detail = format!(
                "the tablets of {:?} have between {min_count} and {max_count} replicas; set the \
                 factor and wait for rebalancing to finish",
                self.settings.name
            );
            return Err(Error::invalid_setting("cannot stop rebalancing", detail));
        }
        let lists = lists.flatten().copied().collect();
        self.goal =
            Arc::new(Placement::from_lists(self.settings.tablets, max_count as u16, lists)?);
        if self.settings.factor.replica_count() as usize != max_count {
            let old_factor = self.old_factor.take();
            let old_factor =
                old_factor.filter(|factor| factor.replica_count() as usize == max_count);
            self.settings.factor = old_factor.unwrap_or(ReplicationFactor::Total(max_count as u16));
        }
        self.splits.has_coarse_goal = false;
        let nodes = self.apply_exclusions(nodes);
        self.replace_removed_nodes(&nodes)
    }

    /// Replaces removed nodes in the target placement, and changes nothing else.
    fn replace_removed_nodes(&mut self, nodes: &[NodeSpec]) -> Result<()> {
        let datacenters: HashMap<NodeId, &str> =
            nodes.iter().map(|node| (node.id, &node.datacenter[..])).collect();
        let is_removed = |node: &NodeId| !datacenters.contains_key(node);
        if !self.goal.nodes().iter().any(is_removed) {
            return Ok(());
        }
        let tablets = self.settings.tablets;
        let full_placement = self.place(nodes, &self.goal.holders())?;
        let mut lists = Vec::new();
        for (id, list) in self.goal.lists() {
            let (mut repaired, full_placement) = (list.to_vec(), full_placement.replicas(id));
            while let Some(index) = repaired.iter().position(is_removed) {
                let count_in_datacenter = |set: &[NodeId], node: &NodeId| {
                    set.iter()
                        .filter(|other| datacenters.get(other) == datacenters.get(node))
                        .count()
                };
                let candidates = || full_placement.iter().filter(|node| !repaired.contains(node));
                // Prefer a node in a datacenter that has lost a replica.
                let preferred = candidates().find(|node| {
                    count_in_datacenter(&repaired, node) < count_in_datacenter(full_placement, node)
                });
                let Some(replacement) = preferred.or_else(|| candidates().next()).copied() else {
                    break;
                };
                repaired[index] = replacement;
            }
            lists.extend(repaired);
        }
        self.goal = Arc::new(Placement::from_lists(tablets, self.goal.replica_count(), lists)?);
        Ok(())
    }

    /// Returns whether [`Keyspace::advance`] would settle a tablet that has switched.
    pub(super) fn can_settle<'a>(
        &self,
        adopted: impl Fn(NodeId) -> Epoch,
        datacenter: impl Fn(NodeId) -> Option<&'a str>,
    ) -> bool {
        self.moving().any(|tablet| {
            !self.settings.uses_consensus()
                && tablet.phase == Phase::Switched
                && !has_stale_read_quorum(tablet, &self.excluded, &adopted, &datacenter)
        })
    }

    /// Returns the tablets in the order in which they may start to move, each with whether it has
    /// to wait for an excluded node. During a rebuild, those with fewer live replicas come first.
    fn move_order<'a>(
        &self,
        datacenter: impl Fn(NodeId) -> Option<&'a str>,
    ) -> Vec<(TabletId, bool)> {
        let order = self.tablets().map(|(id, it)| (id, self.awaits_excluded(it, &datacenter)));
        let mut order: Vec<_> = order.collect();
        if !self.excluded.is_empty() {
            let is_member = |node| datacenter(node).is_some();
            order.sort_by_cached_key(|(id, _)| self.live_count(self.tablet(*id), is_member));
        }
        order
    }

    /// Advances each tablet by one migration step where possible, and returns whether any changed.
    ///
    /// `adopted` returns the newest epoch that a node has adopted. `next_epoch` is the epoch of the
    /// resulting state.
    pub(super) fn advance<'a>(
        &mut self,
        adopted: impl Fn(NodeId) -> Epoch,
        datacenter: impl Fn(NodeId) -> Option<&'a str>,
        next_epoch: Epoch,
    ) -> bool {
        let mut copying: HashMap<NodeId, usize> = HashMap::new();
        for node in self.tablets.iter().flat_map(Tablet::copying) {
            *copying.entry(node).or_default() += 1;
        }
        let (mut is_changed, uses_consensus) = (false, self.settings.uses_consensus());
        for (id, awaits_excluded) in self.move_order(&datacenter) {
            let awaits_group = self.awaits_group(id);
            let (tablet, goal) = (&mut self.tablets[id.0 as usize], self.goal.replicas(id));
            let is_lost = awaits_excluded
                || uses_consensus && tablet.has_lost_majority(|node| datacenter(node).is_some());
            match tablet.phase {
                Phase::Switched if uses_consensus => {}
                Phase::Switched => {
                    let is_readable =
                        has_stale_read_quorum(tablet, &self.excluded, &adopted, &datacenter);
                    if !is_readable || planted(Bug::SwitchNotFenced) {
                        *tablet = Tablet::settled(std::mem::take(&mut tablet.new), next_epoch);
                        is_changed = true;
                    }
                }
                Phase::Copying if is_lost || !same_nodes(&tablet.new, goal) => {
                    // Abort. The copied data is dropped, or reused by the next migration.
                    *tablet = Tablet::settled(std::mem::take(&mut tablet.old), next_epoch);
                    is_changed = true;
                }
                Phase::Copying
                    if tablet.copying().next().is_none()
                        || planted(Bug::RebuildSkipsCopy) && !self.excluded.is_empty() =>
                {
                    tablet.phase = Phase::Switched;
                    tablet.since = next_epoch;
                    is_changed = true;
                }
                Phase::Copying => {}
                Phase::Settled if tablet.old == goal => {}
                Phase::Settled if same_nodes(&tablet.old, goal) => {
                    // Only the order differs. That moves no data and affects no quorum.
                    tablet.old = goal.to_vec();
                    is_changed = true;
                }
                Phase::Settled if is_lost || awaits_group => {}
                Phase::Settled => {
                    let (old, new, copied) = (tablet.old.clone(), goal.to_vec(), Vec::new());
                    let moving =
                        Tablet { phase: Phase::Copying, old, new, copied, since: next_epoch };
                    let is_busy = |node| {
                        copying.get(&node).is_some_and(|count| *count >= CONCURRENT_COPIES_MAX)
                    };
                    if moving.copying().any(is_busy) {
                        continue;
                    }
                    moving.copying().for_each(|node| *copying.entry(node).or_default() += 1);
                    *tablet = moving;
                    is_changed = true;
                }
            }
        }
        if self.old_factor.is_some() && self.count_moves_left() == 0 {
            self.old_factor = None;
        }
        is_changed
    }
}

/// Returns whether a coordinator with an outdated replica set could still reach a read quorum among
/// the old replicas of a tablet that has switched, overall or within one datacenter.
///
/// An excluded node does not count as a local quorum on its own.
fn has_stale_read_quorum<'a>(
    tablet: &Tablet,
    excluded: &BTreeSet<NodeId>,
    adopted: impl Fn(NodeId) -> Epoch,
    datacenter: impl Fn(NodeId) -> Option<&'a str>,
) -> bool {
    let replicas = &tablet.old[..];
    let serving = replicas.iter().copied().filter(|node| adopted(*node) < tablet.since);
    let serving: Vec<NodeId> = serving.collect();
    let count_in_datacenter = |set: &[NodeId], node| {
        set.iter().filter(|other| datacenter(**other) == datacenter(node)).count()
    };
    replicas.len() - serving.len() <= replicas.len() / 2
        || serving.iter().any(|node| {
            let count = count_in_datacenter(replicas, *node);
            count_in_datacenter(&serving, *node) > count / 2
                && !(count == 1 && excluded.contains(node))
        })
}

pub(super) fn same_nodes(a: &[NodeId], b: &[NodeId]) -> bool {
    a.len() == b.len() && a.iter().all(|node| b.contains(node))
}
