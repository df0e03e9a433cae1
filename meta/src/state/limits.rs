//! Limits on the cluster metadata, chosen so that a node with 256 MiB of memory can hold it.
//!
//! The leader checks them before it appends an entry. They are not part of applying an entry,
//! because every version must apply the same log to the same state. A state that is already over a
//! limit stays valid and accepts every change that does not add to the excess.

use crate::state::{Address, Change, MetaState};
use treering_replication::base::token::Tablets;
use treering_replication::cluster::{Cluster, Command, FeatureCommand, Keyspace, Settings};
use treering_replication::placement::{NODE_COUNT_MAX, PAIR_COUNT_MAX};

/// Keyspaces that exist at the same time.
const KEYSPACE_COUNT_MAX: u64 = 256;
/// Keyspaces ever created. On a node of 0.1.0, each permanently uses 3 of the 65,536 engine ids.
const CREATED_KEYSPACE_COUNT_MAX: u64 = 20_000;
/// Tablets (token ranges) of all keyspaces. Each takes about 150 bytes per copy of the state.
const TABLET_COUNT_MAX: u64 = 1 << 17;
/// The sum of tablets times replication factor over all keyspaces.
const REPLICA_COUNT_MAX: u64 = 1 << 19;
/// Tablets of one keyspace times nodes. Computing a placement takes about 40 bytes per pair.
const TABLET_NODE_PAIR_COUNT_MAX: u64 = 1 << 21;
/// The largest automatic tablet count, which can still be placed on the largest cluster.
const AUTOMATIC_COUNT_MAX: u64 = PAIR_COUNT_MAX / NODE_COUNT_MAX as u64;
/// Maximum length of the name of a keyspace, replication engine, datacenter, rack or cluster.
const NAME_BYTES_MAX: usize = 128;
/// The longest DNS name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 253 + 1 + 5;

/// Returns whether `change` can add to the state, so that it must be checked.
pub(crate) fn can_grow(change: &Change) -> bool {
    match change {
        Change::Found { .. } | Change::Join { .. } | Change::Readdress { .. } => true,
        Change::Command(command) => match command {
            Command::AddNode { .. }
            | Command::ChangeNode(_)
            | Command::CreateKeyspace(_)
            | Command::SetFactor { .. } => true,
            Command::RemoveNode { .. }
            | Command::DropKeyspace(_)
            | Command::StopMoves
            | Command::Copied { .. }
            | Command::Adopted { .. } => false,
        },
    }
}

/// Checks that applying `change` to `state` stays within the limits. Returns the error message.
pub(crate) fn check(state: &MetaState, change: &Change) -> Result<(), String> {
    let cluster = &state.cluster;
    match change {
        Change::Found { name, .. } if state.id == 0 => check_name("cluster", name),
        Change::Join { ticket, address, datacenter, rack, replaces, .. }
            if !state.tickets.contains_key(ticket) =>
        {
            check_address(address)?;
            check_location(cluster, datacenter, rack)?;
            if replaces.is_some() { Ok(()) } else { check_new_node(cluster) }
        }
        // A retried bootstrap (`Found`) or join changes nothing.
        Change::Found { .. } | Change::Join { .. } => Ok(()),
        Change::Readdress { address, .. } => check_address(address),
        Change::Command(Command::AddNode { datacenter, rack, .. }) => {
            check_location(cluster, datacenter, rack)?;
            check_new_node(cluster)
        }
        Change::Command(Command::ChangeNode(node)) => {
            check_location(cluster, &node.datacenter, &node.rack)
        }
        Change::Command(Command::CreateKeyspace(settings)) => check_new_keyspace(cluster, settings),
        Change::Command(Command::SetFactor { keyspace, factor }) => {
            // Applying the command reports an unknown keyspace.
            let Ok(keyspace) = cluster.keyspace(*keyspace) else { return Ok(()) };
            let settings = keyspace.settings();
            let added_count =
                factor.replica_count().saturating_sub(settings.factor.replica_count());
            check_replicas(cluster, keyspace.target_tablets().count(), added_count)
        }
        Change::Command(_) => Ok(()),
    }
}

/// Like [`check`], for a command that 0.2.0 lacks.
pub(crate) fn check_feature(cluster: &Cluster, command: &FeatureCommand) -> Result<(), String> {
    match command {
        FeatureCommand::CreateKeyspace(settings, _)
        | FeatureCommand::CreateFixedKeyspace(settings, _) => check_new_keyspace(cluster, settings),
        FeatureCommand::SetTablets { id, count: to, .. } | FeatureCommand::Split { id, to, .. } => {
            // Applying the command reports an unknown keyspace.
            cluster.keyspace(*id).map_or(Ok(()), |keyspace| check_split(cluster, keyspace, *to))
        }
        _ => Ok(()),
    }
}

fn check_new_keyspace(cluster: &Cluster, settings: &Settings) -> Result<(), String> {
    if cluster.find_keyspace(&settings.name).is_ok() {
        // Applying the command reports the duplicate, and callers rely on that error.
        return Ok(());
    }
    check_name("keyspace", &settings.name)?;
    check_name("engine", &settings.engine)?;
    let count = cluster.keyspaces().count() as u64 + 1;
    check_count("keyspaces", count, KEYSPACE_COUNT_MAX, "drop a keyspace first")?;
    check_count(
        "keyspaces over its lifetime, including dropped ones",
        u64::from(cluster.created_keyspace_count()) + 1,
        CREATED_KEYSPACE_COUNT_MAX,
        "reuse an existing keyspace",
    )?;
    check_added_tablets(cluster, settings, settings.tablets.count())?;
    check_pairs(
        settings,
        settings.tablets,
        cluster.nodes().count() as u64,
        TABLET_NODE_PAIR_COUNT_MAX,
    )
}

fn check_split(cluster: &Cluster, keyspace: &Keyspace, to: Tablets) -> Result<(), String> {
    let (settings, from) = (keyspace.settings(), keyspace.target_tablets());
    if to <= from {
        return Ok(());
    }
    check_added_tablets(cluster, settings, to.count() - from.count())?;
    check_pairs(settings, to, cluster.nodes().count() as u64, TABLET_NODE_PAIR_COUNT_MAX)
}

/// Returns the largest count that Treering chooses for a keyspace in a cluster of this size.
pub(crate) fn placeable_max(cluster: &Cluster) -> Tablets {
    let node_count = cluster.nodes().count().max(1) as u64;
    round_down(TABLET_NODE_PAIR_COUNT_MAX / node_count)
}

/// Returns the largest count that an automatic split may give a keyspace. It leaves half of the
/// cluster's tablets and replicas to new keyspaces and higher replication factors.
pub fn automatic_max(cluster: &Cluster, keyspace: &Keyspace) -> Tablets {
    let (tablet_count, replica_count) = totals(cluster);
    let factor = u64::from(keyspace.settings().factor.replica_count().max(1));
    let added_max = (TABLET_COUNT_MAX / 2)
        .saturating_sub(tablet_count)
        .min((REPLICA_COUNT_MAX / 2).saturating_sub(replica_count) / factor);
    round_down(u64::from(keyspace.target_tablets().count()) + added_max).min(placeable_max(cluster))
}

fn round_down(count: u64) -> Tablets {
    Tablets::new(1 << count.clamp(1, AUTOMATIC_COUNT_MAX).ilog2()).expect("it is a power of two")
}

/// Returns the number of all tablets and of all replicas, once the pending splits are done.
fn totals(cluster: &Cluster) -> (u64, u64) {
    cluster.keyspaces().fold((0, 0), |(tablets, replicas), (_, keyspace)| {
        let count = u64::from(keyspace.target_tablets().count());
        (tablets + count, replicas + count * u64::from(keyspace.settings().factor.replica_count()))
    })
}

fn check_added_tablets(cluster: &Cluster, settings: &Settings, count: u32) -> Result<(), String> {
    let remedy = "use fewer tablets or drop a keyspace";
    check_count("tablets", totals(cluster).0 + u64::from(count), TABLET_COUNT_MAX, remedy)?;
    check_replicas(cluster, count, settings.factor.replica_count())
}

/// Checks that each of `tablet_count` tablets can have `added_count` more replicas.
fn check_replicas(cluster: &Cluster, tablet_count: u32, added_count: u32) -> Result<(), String> {
    // Applying the command rejects an impossible factor with a more precise error.
    if added_count == 0
        || added_count > u32::from(treering_replication::placement::REPLICA_COUNT_MAX)
    {
        return Ok(());
    }
    let count = totals(cluster).1 + u64::from(tablet_count) * u64::from(added_count);
    let remedy = "use a lower replication factor or drop a keyspace";
    check_count("tablet replicas", count, REPLICA_COUNT_MAX, remedy)
}

fn check_new_node(cluster: &Cluster) -> Result<(), String> {
    let count = cluster.nodes().count() as u64 + 1;
    check_count("nodes", count, NODE_COUNT_MAX as u64, "remove a node first")?;
    // Neither a split, nor a count that Treering may have chosen, nor a keyspace that an earlier
    // release allowed to exceed the limit, may stop the cluster from growing.
    cluster.keyspaces().try_for_each(|(_, keyspace)| {
        let tablets = keyspace.target_tablets();
        let is_exempt = tablets > keyspace.first_tablets()
            || keyspace.splits_automatically() && u64::from(tablets.count()) <= AUTOMATIC_COUNT_MAX;
        let limit = if is_exempt { PAIR_COUNT_MAX } else { TABLET_NODE_PAIR_COUNT_MAX };
        let check = |count| check_pairs(keyspace.settings(), tablets, count, limit);
        if check(count - 1).is_ok() { check(count) } else { Ok(()) }
    })
}

fn check_pairs(
    settings: &Settings,
    tablets: Tablets,
    node_count: u64,
    limit: u64,
) -> Result<(), String> {
    let tablet_count = u64::from(tablets.count());
    if tablet_count * node_count <= limit {
        return Ok(());
    }
    Err(format!(
        "keyspace {:?} with {tablet_count} tablets is limited to {} nodes, and the cluster would \
         have {node_count}; use a keyspace with fewer tablets",
        settings.name,
        limit / tablet_count
    ))
}

fn check_count(noun: &str, count: u64, limit: u64, remedy: &str) -> Result<(), String> {
    if count <= limit {
        return Ok(());
    }
    Err(format!("the cluster would have {count} {noun}, and the limit is {limit}; {remedy}"))
}

/// Checks a datacenter and a rack name. Names that a node already uses are exempt.
fn check_location(cluster: &Cluster, datacenter: &str, rack: &str) -> Result<(), String> {
    if cluster.nodes().all(|node| node.datacenter != datacenter) {
        check_name("datacenter", datacenter)?;
    }
    if cluster.nodes().all(|node| node.rack != rack) {
        check_name("rack", rack)?;
    }
    Ok(())
}

fn check_name(noun: &str, name: &str) -> Result<(), String> {
    check_text(&format!("{noun} name"), name, NAME_BYTES_MAX)
}

fn check_address(address: &Address) -> Result<(), String> {
    check_text("peer address", &address.peer, ADDRESS_BYTES_MAX)?;
    check_text("client address", &address.client, ADDRESS_BYTES_MAX)
}

fn check_text(noun: &str, text: &str, bytes_max: usize) -> Result<(), String> {
    if text.len() > bytes_max {
        let length = text.len();
        return Err(format!(
            "the {noun} has {length} bytes, and the limit is {bytes_max}; use a shorter one"
        ));
    }
    if text.contains(char::is_control) {
        return Err(format!("the {noun} {text:?} contains a control character; remove it"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Outcome, default_settings};
    use treering_replication::base::ids::{KeyspaceId, NodeId};
    use treering_replication::placement::{NodeSpec, ReplicationFactor};

    fn add_node(rack: &str, weight: u32) -> Change {
        let (datacenter, rack) = ("dc1".to_owned(), rack.to_owned());
        Change::Command(Command::AddNode { weight, datacenter, rack })
    }

    fn create(name: &str, tablets: u32) -> Change {
        let tablets = Tablets::new(tablets).unwrap();
        Change::Command(Command::CreateKeyspace(Settings { tablets, ..default_settings(name, 1) }))
    }

    /// Applies changes without checking them, as an older leader would.
    fn state_of(changes: impl IntoIterator<Item = Change>) -> MetaState {
        let mut state = MetaState::default();
        for change in changes {
            assert!(!matches!(state.apply(&change), Outcome::Refused(_)));
        }
        state
    }

    #[test]
    fn keyspace_count_is_limited() {
        let keyspaces = (1..256).map(|number| create(&number.to_string(), 1));
        let mut state = state_of([add_node("r", 100)].into_iter().chain(keyspaces));
        assert_eq!(check(&state, &create("last", 1)), Ok(()));
        state.apply(&create("last", 1));
        assert!(check(&state, &create("more", 1)).unwrap_err().contains("257 keyspaces"));
    }

    #[test]
    fn nodes_and_replicas_are_limited_by_the_tablets() {
        let nodes = (0..32).map(|number| add_node("r", if number == 0 { 100 } else { 0 }));
        let state = state_of(nodes.chain([create("wide", 65536)]));
        assert!(check(&state, &add_node("r", 100)).unwrap_err().contains("limited to 32 nodes"));
        let set_factor = |count| {
            let (keyspace, factor) = (KeyspaceId(1), ReplicationFactor::Total(count));
            check(&state, &Change::Command(Command::SetFactor { keyspace, factor }))
        };
        assert_eq!(set_factor(8), Ok(()));
        assert!(set_factor(9).unwrap_err().contains("tablet replicas"));
    }

    #[test]
    fn splits_are_limited_by_their_targets_but_let_the_cluster_grow() {
        let nodes = (0..32).map(|number| add_node("r", if number == 0 { 100 } else { 0 }));
        // The groups never report, so the targets stay pending.
        let keyspaces = ["a", "b", "c"].map(|name| {
            let settings = Settings { engine: "raft".to_owned(), ..default_settings(name, 1) };
            Change::Command(Command::CreateKeyspace(settings))
        });
        let mut state = state_of(nodes.chain(keyspaces));
        let split = |id, count| FeatureCommand::SetTablets {
            id: KeyspaceId(id),
            count: Tablets::new(count).unwrap(),
            is_fixed: None,
        };
        let max = |it: &Cluster| automatic_max(it, it.keyspace(KeyspaceId(3)).unwrap()).count();
        assert_eq!(max(&state.cluster), 16384);
        assert_eq!(check_feature(&state.cluster, &split(1, 65536)), Ok(()));
        assert_eq!(state.apply_feature(&split(1, 65536)), Outcome::Done);
        assert_eq!(max(&state.cluster), 256);
        assert!(check_feature(&state.cluster, &split(2, 65536)).unwrap_err().contains("131328"));
        assert_eq!(check(&state, &add_node("r", 0)), Ok(()));

        assert_eq!(state.apply_feature(&split(1, 256)), Outcome::Done);
        (32..129).for_each(|_| drop(state.apply(&add_node("r", 0))));
        assert_eq!(max(&state.cluster), 8192);
        assert!(check_feature(&state.cluster, &split(2, 16384)).unwrap_err().contains("128 nodes"));
    }

    #[test]
    fn first_count_of_an_automatic_keyspace_lets_the_cluster_grow() {
        let nodes = (0..128).map(|number| add_node("r", if number == 0 { 100 } else { 0 }));
        let mut state = state_of(nodes.chain([create("wide", 16384)]));
        assert_eq!(check(&state, &add_node("r", 0)), Ok(()));
        let (id, count) = (KeyspaceId(1), Tablets::new(16384).unwrap());
        state.apply_feature(&FeatureCommand::SetTablets { id, count, is_fixed: Some(true) });
        assert!(check(&state, &add_node("r", 0)).unwrap_err().contains("limited to 128 nodes"));
    }

    #[test]
    fn existing_names_are_exempt() {
        let state = state_of([add_node("old\nrack", 100)]);
        let move_to = |rack: &str| {
            let node = NodeSpec::new(NodeId(1), 50, "dc1", rack);
            check(&state, &Change::Command(Command::ChangeNode(node)))
        };
        assert_eq!(move_to("old\nrack"), Ok(()));
        assert_eq!(check(&state, &add_node("old\nrack", 100)), Ok(()));
        assert!(move_to("new\nrack").unwrap_err().contains("control character"));
        assert!(move_to(&"r".repeat(129)).unwrap_err().contains("129 bytes"));
    }
}
