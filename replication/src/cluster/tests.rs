//! Checks incremental updates against the straightforward computation, on random histories.

use super::*;
use crate::base::token::Tablets;
use crate::placement::ReplicationFactor;
use crate::version::Conflict;
use xxhash_rust::xxh3::xxh3_64;

/// Returns a command that is usually valid in `cluster`. `random_below(n)` returns a number below
/// `n`.
fn random_command(cluster: &Cluster, random_below: &mut impl FnMut(usize) -> usize) -> Command {
    let node = NodeId(1 + random_below(cluster.last_node as usize + 1) as u64);
    let keyspace = KeyspaceId(1 + random_below(cluster.last_keyspace as usize + 1) as u32);
    let datacenter = format!("dc{}", random_below(2));
    let factor = ReplicationFactor::Total(1 + random_below(3) as u16);
    let mut copies = Vec::new();
    for (keyspace, state) in cluster.keyspaces() {
        for (tablet, state) in state.tablets() {
            let since = state.members().since;
            let copied = |node| Command::Copied { keyspace, tablet, node, since };
            copies.extend(state.copying().map(copied));
        }
    }
    match random_below(60) {
        0 | 1 => Command::AddNode { weight: 100, datacenter, rack: "r".to_owned() },
        2 => {
            Command::ChangeNode(NodeSpec::new(node, 100 * random_below(3) as u32, &datacenter, "r"))
        }
        3 => Command::RemoveNode { node, is_dead: random_below(2) == 0 },
        4 | 5 => Command::CreateKeyspace(Settings {
            name: format!("k{}", random_below(5)),
            engine: "quorum".to_owned(),
            factor,
            tablets: Tablets::new(16).unwrap(),
            conflict: Conflict::Siblings,
            retry_ms: RETRY_MS,
        }),
        6 => Command::DropKeyspace(keyspace),
        7 => Command::SetFactor { keyspace, factor },
        8 => Command::StopMoves,
        9..40 if !copies.is_empty() => copies.swap_remove(random_below(copies.len())),
        _ => Command::Adopted {
            node,
            epoch: Epoch(cluster.epoch.0.saturating_sub(random_below(3) as u64)),
        },
    }
}

/// Calls `check` with the state before and after each command of 20 random histories.
fn for_each_step(mut check: impl FnMut(&Cluster, &Command, &Cluster)) {
    let mut move_count = 0;
    for seed in 0..20_u64 {
        let mut state = seed;
        let mut random_below = |bound: usize| {
            state = xxh3_64(&state.to_le_bytes());
            state as usize % bound
        };
        let mut cluster = Cluster::default();
        for _ in 0..500 {
            let (before, command) = (cluster.clone(), random_command(&cluster, &mut random_below));
            if cluster.apply(&command).is_err() {
                assert_eq!(cluster, before);
            }
            move_count += usize::from(matches!(command, Command::Copied { .. }));
            check(&before, &command, &cluster);
        }
    }
    assert!(move_count > 1000, "only {move_count} tablets were copied");
}

/// Older versions advance every keyspace after every command. Skipping the unaffected keyspaces
/// must give the same state.
#[test]
fn skipped_keyspaces_have_no_step_to_take() {
    for_each_step(|_, command, cluster| {
        let mut advanced = cluster.clone();
        advanced.advance_keyspaces(|_, _| true);
        for ((id, keyspace), (_, advanced)) in cluster.keyspaces().zip(advanced.keyspaces()) {
            assert_eq!(advanced, keyspace, "{id} after {command:?}");
            assert_eq!(advanced.moves_left(), keyspace.moves_left(), "stale cache of {id}");
            assert!(advanced.moving().eq(keyspace.moving()), "stale cache of {id}");
        }
    });
}

#[test]
fn redundant_reports_change_nothing() {
    for_each_step(|before, command, after| {
        if before.is_redundant(command) {
            assert!(before.epoch == after.epoch && before.keyspaces == after.keyspaces);
        }
        if matches!(command, Command::Copied { .. }) {
            assert!(!before.is_redundant(command) && after.is_redundant(command));
        }
    });
}

#[test]
fn delta_reproduces_the_state() {
    for_each_step(|before, command, after| {
        let mut delta = after.encode_delta(before);
        assert_eq!(before.clone().apply_delta(&delta).unwrap(), *after);
        if matches!(command, Command::Copied { .. }) {
            assert!(delta.len() < 200, "{} bytes for one report", delta.len());
        }
        if before.epoch != after.epoch {
            assert!(
                after.clone().apply_delta(&delta).is_err(),
                "a delta was applied to the wrong base"
            );
        }
        delta[2] ^= 1;
        assert!(before.clone().apply_delta(&delta).is_err(), "a corrupt delta was applied");
    });
}
