//! Completes the transactions across tablets in a set of stored replicas, and detects those that
//! it cannot complete.
//!
//! A *part* is the share of one participant in the writes of a transaction. The replicas hold whole
//! transactions if the coordinators have decided exactly the parts that the participants have
//! applied. A part whose intent is still open can be applied now, because its keys have stayed
//! locked. Any other cannot: its values may depend on writes that the replica lacks.

use super::replica::{Result, StoredReplica, Writes};
use crate::base::ids::{KeyspaceId, TabletId};
use crate::base::token::Tablets;
use crate::cluster::Cluster;
use crate::raft::state::batch::Effect;
use crate::raft::state::commit::{Address, AttemptId, Commit, Decision, Intent};
use crate::raft::state::layout::{Slot, decode_record, put_record_head};
use crate::request::Version;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_128;

/// Allows for the skew of clocks, and for the time that a decision takes to commit.
const MARGIN_US: u64 = 10_000_000;

/// What is known about the replica of one tablet.
struct Tablet {
    /// Its log has all entries after `log_start`, and ends at `version`.
    log_start: Version,
    version: Version,
    /// It has every intent and decision of the transactions up to this version.
    complete_until: Version,
    /// The transactions that it has applied, but that its log does not show, end at this version.
    hidden_until: Version,
    /// The open intents that may write, by their prepare version.
    intents: BTreeMap<Version, AttemptId>,
}

/// The outcome of comparing the tablets of all Raft keyspaces.
#[derive(Debug, Default)]
pub struct Transactions {
    /// The writes that are decided, and that the replica has not applied.
    repairs: BTreeMap<Address, Writes>,
    divided: BTreeSet<KeyspaceId>,
}

#[derive(Default)]
struct Comparison {
    tablets: BTreeMap<Address, Tablet>,
    /// For the keyspaces of a coordinator and a participant, the XOR of the hashes of the parts
    /// that both logs must show. Each cancels out, and the logs need not fit into memory.
    digests: BTreeMap<[KeyspaceId; 2], u128>,
    /// The participant and the prepare version of each repair.
    repaired: BTreeSet<(Address, Version)>,
    outcome: Transactions,
}

/// Consecutive writes of one version.
struct Run {
    keys: Vec<Bytes>,
    version: Version,
}

impl Run {
    fn extend(run: Option<Run>, key: Bytes, version: Version) -> Run {
        let mut keys = run.filter(|it| it.version == version).map_or_else(Vec::new, |it| it.keys);
        keys.push(key);
        Run { keys, version }
    }
}

impl Transactions {
    /// Reads the logs of the tablets that have taken part in transactions across tablets.
    ///
    /// `tablets` returns the largest count that a keyspace has in `cluster` or in any database.
    /// `open` returns the replica of a tablet, if there is one, and a time in microseconds before
    /// which it has every committed entry: 0 if unknown, and `u64::MAX` if it lacks none.
    pub fn compare<'a>(
        cluster: &Cluster,
        tablets: impl Fn(KeyspaceId) -> Tablets,
        open: impl Fn(KeyspaceId, TabletId) -> Result<Option<(StoredReplica<'a>, u64)>>,
    ) -> Result<Transactions> {
        let (mut comparison, mut involved) = (Comparison::default(), BTreeMap::new());
        for (keyspace, state) in cluster.keyspaces().filter(|it| it.1.settings().uses_consensus()) {
            let (ranges, tablets) = (state.ranges(), tablets(keyspace).max(state.first_tablets()));
            let mut relatives = BTreeMap::new();
            for tablet in tablets.all() {
                let Some((replica, time_us)) = open(keyspace, tablet)? else { continue };
                involved.extend(replica.has_transacted.then_some((replica.address, tablet)));
                let found = Tablet::of(&replica, time_us)?;
                let complete_until = found.complete_until;
                let known = comparison.tablets.entry(replica.address).or_insert(found);
                known.complete_until = known.complete_until.min(complete_until);
                let leaf = Some(ranges.id(tablets, tablet));
                for range in std::iter::successors(leaf, |it| ranges.parent(*it)) {
                    *relatives.entry(range).or_insert(true) &= range < replica.address.range;
                }
            }
            for (range, has_ended) in relatives {
                let entry = comparison.tablets.entry(Address { keyspace, range });
                entry.or_insert_with(|| Tablet::without_replica(has_ended));
            }
        }
        for (Address { keyspace, .. }, tablet) in involved {
            if let Some((replica, _)) = open(keyspace, tablet)? {
                comparison.read(&replica)?;
            }
        }
        Ok(comparison.finish(cluster))
    }

    /// Returns whether a keyspace may be involved in a transaction that stays incomplete.
    pub fn may_be_divided(&self, keyspace: KeyspaceId) -> bool {
        self.divided.contains(&keyspace)
    }

    /// Adds the writes of committed transactions to a replica that was compared.
    pub fn complete(&self, replica: &mut StoredReplica<'_>) {
        replica.unapplied.extend(self.repairs.get(&replica.address).cloned().unwrap_or_default());
    }
}

impl Tablet {
    const FINAL: Version = Version(u64::MAX - MARGIN_US);

    /// Describes another group than the replica of its keys. One that has ended has applied all its
    /// parts, which no log shows. One that the replica has yet to split into has applied none.
    fn without_replica(has_ended: bool) -> Tablet {
        let version = if has_ended { Tablet::FINAL } else { Version(0) };
        Tablet {
            log_start: version,
            version,
            complete_until: Tablet::FINAL,
            hidden_until: Version(0),
            intents: BTreeMap::new(),
        }
    }

    fn of(replica: &StoredReplica<'_>, time_us: u64) -> Result<Tablet> {
        let mut intents = BTreeMap::new();
        for (_, item) in replica.resident.range(Slot::INTENTS..Slot::DECISIONS) {
            let Intent { version, attempt, keys }: Intent = replica.decode(item)?;
            intents.extend(keys.iter().any(|it| it.writes).then_some((version, attempt)));
        }
        Ok(Tablet {
            log_start: replica.log_start,
            version: replica.version,
            complete_until: replica.applied_version.max(Version(time_us.saturating_sub(MARGIN_US))),
            hidden_until: Version(0),
            intents,
        })
    }
}

impl Comparison {
    /// Counts the parts that a replica has decided or applied.
    fn read(&mut self, replica: &StoredReplica<'_>) -> Result<()> {
        let (address, (first, log_start)) = (replica.address, replica.own_log_start()?);
        for (_, item) in replica.resident.range(Slot::DECISIONS..) {
            self.repair(&replica.decode(item)?);
        }
        let mut hidden_until = match replica.resident.get(&Slot::TRANSACTED_UNTIL) {
            Some(item) => log_start.min(replica.decode(item)?),
            None => Version(0),
        };
        let mut intents = BTreeMap::<Slot, Intent>::new();
        replica.for_each_batch(first, |batch| {
            // The writes of a part directly precede the deletion of its intent.
            let mut last = None;
            for effect in batch.effects() {
                match (effect, last.take()) {
                    (Effect::Put { key, record }, run) => {
                        last = decode_record(record).map(|it| Run::extend(run, key, it.version));
                    }
                    (Effect::Delete { key, version }, run) => {
                        last = Some(Run::extend(run, key, version))
                    }
                    (Effect::Unindex { .. }, run) => last = run,
                    (Effect::Set { slot, item }, _) if slot >= Slot::DECISIONS => {
                        let decision: Decision = replica.decode(&item)?;
                        self.repair(&decision);
                        for (to, it) in decision.commits.iter().filter(|it| has_writes(&it.1)) {
                            if !self.repaired.contains(&(*to, it.prepared)) {
                                self.count([address, *to], it.prepared, it.version);
                            }
                        }
                    }
                    (Effect::Set { slot, item }, _) if slot >= Slot::INTENTS => {
                        intents.insert(slot, replica.decode(&item)?);
                    }
                    (Effect::Clear { slot }, run) if slot < Slot::DECISIONS => {
                        let intent = intents.remove(&slot).filter(|it| it.version > log_start);
                        match (intent, run) {
                            // Only its own transaction can write a key that an intent has locked.
                            // A program's other writes are not locked.
                            (Some(it), Some(Run { keys, version }))
                                if it.keys.iter().any(|it| keys.contains(&it.key)) =>
                            {
                                self.count([it.attempt.home, address], it.version, version);
                            }
                            (None, Some(Run { version, .. })) if log_start > Version(0) => {
                                hidden_until = hidden_until.max(version);
                            }
                            _ => {}
                        }
                    }
                    _ => {}
                }
            }
            Ok(())
        })?;
        self.tablets.entry(address).and_modify(|tablet| tablet.hidden_until = hidden_until);
        Ok(())
    }

    /// Records that the coordinator has decided a part, or that the participant has applied it.
    fn count(&mut self, pair @ [home, to]: [Address; 2], prepared: Version, version: Version) {
        let is_logged = |at, version| self.tablets.get(at).is_some_and(|it| it.log_start < version);
        if is_logged(&home, version) && is_logged(&to, prepared) {
            let part = [home.range.0.into(), to.range.0.into(), prepared.0, version.0];
            *self.digests.entry(pair.map(|it| it.keyspace)).or_default() ^=
                xxh3_128(part.map(u64::to_le_bytes).as_flattened());
        }
    }

    /// Applies a decision to the participants whose intent is open.
    fn repair(&mut self, Decision { attempt, commits }: &Decision) {
        for (address, commit) in commits {
            let Some(tablet) = self.tablets.get_mut(address) else { continue };
            if tablet.intents.get(&commit.prepared) == Some(attempt) {
                tablet.intents.remove(&commit.prepared);
                self.repaired.insert((*address, commit.prepared));
                let writes = commit.writes.iter().map(|(key, value)| {
                    let record = value.as_ref().map(|value| {
                        let mut head = Vec::new();
                        put_record_head(&mut head, value);
                        [&head[..], &value.value].concat().into()
                    });
                    (key.clone(), record)
                });
                self.outcome.repairs.entry(*address).or_default().extend(writes);
            } else if tablet.version < commit.prepared && has_writes(commit) {
                self.outcome.divided.extend([attempt.home.keyspace, address.keyspace]);
            }
        }
    }

    fn finish(self, cluster: &Cluster) -> Transactions {
        let Comparison { tablets, digests, mut outcome, .. } = self;
        outcome.divided.extend(digests.iter().filter(|it| *it.1 != 0).flat_map(|it| *it.0));
        let complete = tablets.values().map(|it| it.complete_until).min().unwrap_or_default();
        let hidden = tablets.values().map(|it| it.hidden_until).max().unwrap_or_default();
        for (address, tablet) in &tablets {
            // A transaction that no log shows may involve any tablet.
            if tablet.hidden_until > complete || tablet.complete_until < hidden {
                outcome.divided.insert(address.keyspace);
            }
            for (prepared, AttemptId { home, .. }) in &tablet.intents {
                // A coordinator deletes its decision only after the intent is gone.
                let may_be_decided = match tablets.get(home) {
                    Some(it) => *prepared < it.log_start && tablet.complete_until < Tablet::FINAL,
                    None => cluster.keyspace(home.keyspace).is_ok(),
                };
                if may_be_decided {
                    outcome.divided.extend([home.keyspace, address.keyspace]);
                }
            }
        }
        outcome
    }
}

fn has_writes(commit: &Commit) -> bool {
    !commit.writes.is_empty()
}
