//! The state that the Raft keyspaces must reach after the faults stop.

use super::keys::{KEYSPACES, keyspace};
use crate::base::ids::{KeyspaceId, NodeId, RangeId, TabletId};
use crate::raft::decode_record;
use crate::raft::inspect::{has_ended, transactions_span};
use crate::request::VersionedValue;
use crate::sim::Fault;
use crate::sim::run::Simulation;
use crate::storage::{ColumnFamily, Key, Span};
use std::collections::BTreeMap;

/// The records of all keyspaces.
pub(super) type Records = BTreeMap<Key, VersionedValue>;

/// Returns the records on which all replicas agree, or why the cluster has not converged yet.
pub(super) fn check(sim: &Simulation<'_>) -> Result<Records, String> {
    sim.unfinished_upgrade().map_or(Ok(()), Err)?;
    let keyspaces = KEYSPACES.map(|id| keyspace(&sim.cluster, id));
    if let Some(it) = keyspaces.iter().find(|it| it.moves_left() > 0 || !it.excluded().is_empty()) {
        return Err(format!("tablets still have to move: {it:?}"));
    }
    if let Some(it) = keyspaces.iter().find(|it| it.is_splitting()) {
        return Err(format!("tablets still have to split: {it:?}"));
    }
    for (node, machine) in &sim.machines {
        let process = machine.node.as_ref().filter(|it| it.epoch() == sim.cluster.epoch());
        let process = process.ok_or_else(|| format!("{node} is not at the current epoch"))?;
        let lists = || {
            keyspaces.iter().flat_map(|it| it.tablets()).map(|(_, tablet)| tablet.members().read)
        };
        for (name, expected) in [
            ("raft leaders", lists().filter(|list| list[0] == *node).count()),
            ("raft replicas", lists().filter(|list| list.contains(node)).count()),
            ("raft leaderless", 0),
            ("raft copying", 0),
            ("raft unusable", 0),
            ("raft intents", 0),
            ("raft unsplit", 0),
        ] {
            let value = process.gauge(name);
            if value != expected as u64 {
                return Err(format!("{node} has {value} {name} instead of {expected}"));
            }
        }
    }
    let mut records = Records::new();
    KEYSPACES.into_iter().try_for_each(|id| check_stores(sim, id, &mut records))?;
    KEYSPACES.into_iter().try_for_each(|id| check_ancestors(sim, id))?;
    Ok(records)
}

fn state_span(range: RangeId) -> Span {
    Span::prefix(&range.0.to_be_bytes())
}

/// Checks that each group of an earlier count has ended on every node, and that only its marker
/// remains on the nodes that have none of its descendants.
fn check_ancestors(sim: &Simulation<'_>, id: KeyspaceId) -> Result<(), String> {
    let keyspace = keyspace(&sim.cluster, id);
    let (ranges, current) = (keyspace.ranges(), keyspace.settings().tablets);
    for range in (0..ranges.id(current, TabletId(0)).0).map(RangeId) {
        let (tablets, tablet) = ranges.locate(range).expect("an ancestor has a valid id");
        for &node in sim.machines.keys() {
            let stored = sim.scan_store(node, ColumnFamily::EngineState(id), &state_span(range));
            if !stored.first().is_some_and(|(_, marker)| has_ended(marker)) {
                return Err(format!("{range:?} of {id} has not ended on {node}"));
            }
            let is_held = |index| keyspace.tablet(TabletId(index)).members().contains(node);
            if stored.len() > 1 && !tablets.overlapping(tablet, current).any(is_held) {
                return Err(format!("{node} still has the state of {range:?} of {id}"));
            }
        }
    }
    Ok(())
}

fn check_stores(sim: &Simulation<'_>, id: KeyspaceId, agreed: &mut Records) -> Result<(), String> {
    let keyspace = keyspace(&sim.cluster, id);
    for (tablet, state) in keyspace.tablets() {
        let span = Span::tablet(keyspace.settings().tablets, tablet);
        let range = keyspace.ranges().id(keyspace.settings().tablets, tablet);
        let records = |node: NodeId| sim.scan_store(node, ColumnFamily::Records(id), &span);
        let replicas = state.members().read;
        let first = records(replicas[0]);
        for node in sim.machines.keys() {
            let expected = if replicas.contains(node) { &first[..] } else { &[] };
            let found = records(*node);
            if found != expected {
                let (found, expected) = (found.len(), expected.len());
                return Err(format!(
                    "{node} has the wrong records of {tablet} ({found} in place of {expected})"
                ));
            }
            if !sim
                .scan_store(*node, ColumnFamily::EngineState(id), &transactions_span(range))
                .is_empty()
            {
                return Err(format!(
                    "{node} still has an intent or a decision of {tablet} of {id}"
                ));
            }
            // A former replica keeps one key, which marks it as retired.
            if !replicas.contains(node)
                && sim.scan_store(*node, ColumnFamily::EngineState(id), &state_span(range)).len()
                    > 1
            {
                return Err(format!("{node} still has the log of {tablet}"));
            }
        }
        for (key, record) in first {
            let value = decode_record(record).ok_or_else(|| format!("{key:?} does not decode"))?;
            // After a jump, the time of a tablet may be far from the true time.
            if value.expires.is_some() && !sim.plan.faults.contains(&Fault::ClockJump) {
                return Err(format!("{key:?} has not been purged: {value:?}"));
            }
            agreed.insert(Key::from_stored(key).map_err(|error| error.to_string())?, value);
        }
    }
    Ok(())
}
