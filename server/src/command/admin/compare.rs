//! The report of `treering compare`: checks that the replicas of each tablet (a token range of a
//! keyspace) have the same Merkle root, and renders the result as text or JSON.

use serde_json::{Value, json};
use std::fmt;
use treering_cli::base::text::escape;
use treering_client::proto::{KeyspaceStatus, StatusResponse};

/// The maximum number of tablets that the text output lists for one keyspace.
const LISTED_TABLET_COUNT_MAX: usize = 8;

/// A tablet whose replicas differ, or did not all report a root.
struct Difference {
    tablet: usize,
    /// The replica nodes, grouped by Merkle root. Nodes that reported no root are under `None`.
    groups: Vec<(Option<u64>, Vec<u64>)>,
}

impl Difference {
    /// Returns true if the reported roots differ, and false if roots are only missing.
    fn has_mismatch(&self) -> bool {
        self.groups.iter().filter(|(root, _)| root.is_some()).count() > 1
    }

    fn json(&self) -> Value {
        let groups = self.groups.iter().map(|(root, nodes)| {
            json!({ "root": root.map(|root| format!("{root:016x}")), "nodes": nodes })
        });
        json!({ "tablet": self.tablet, "groups": groups.collect::<Vec<_>>() })
    }
}

struct KeyspaceComparison {
    name: String,
    tablet_count: usize,
    differences: Vec<Difference>,
}

/// The result of the comparison.
pub(crate) struct Comparison {
    compared: Vec<KeyspaceComparison>,
    /// The name and engine of each replicated keyspace that has no Merkle trees.
    skipped: Vec<(String, String)>,
}

/// Returns true if a node has reported its roots from the other side of a split. They count as
/// missing.
pub(super) fn straddles_split(status: &StatusResponse) -> bool {
    status.nodes.iter().flat_map(|node| &node.roots).any(|roots| {
        let keyspace = status.keyspaces.iter().find(|it| it.name == roots.keyspace);
        keyspace.is_some_and(|it| it.tablets.len() != roots.by_tablet.len())
    })
}

impl Comparison {
    /// Compares the roots in `status`.
    pub(crate) fn of(status: &StatusResponse) -> Comparison {
        let replicated = status.keyspaces.iter().filter(|keyspace| keyspace.engine != "local");
        let (compared, skipped): (Vec<_>, Vec<_>) =
            replicated.partition(|it| it.engine == "quorum");
        Comparison {
            compared: compared.iter().map(|it| KeyspaceComparison::of(status, it)).collect(),
            skipped: skipped.iter().map(|it| (it.name.clone(), it.engine.clone())).collect(),
        }
    }

    pub(crate) fn is_equal(&self) -> bool {
        self.compared.iter().all(|keyspace| keyspace.differences.is_empty())
    }

    pub(crate) fn json(&self) -> Value {
        let keyspaces = self.compared.iter().map(|keyspace| {
            let list = |has_mismatch| -> Vec<Value> {
                let differences = keyspace.differences.iter();
                differences
                    .filter(|difference| difference.has_mismatch() == has_mismatch)
                    .map(Difference::json)
                    .collect()
            };
            let (name, tablets) = (&keyspace.name, keyspace.tablet_count);
            let (mismatched, unreachable): (Vec<_>, Vec<_>) = (list(true), list(false));
            json!({
                "keyspace": name, "tablets": tablets, "differ": mismatched, "silent": unreachable
            })
        });
        json!({
            "is_equal": self.is_equal(),
            "keyspaces": keyspaces.collect::<Vec<_>>(),
            "not_compared": self.skipped.iter().map(|(name, _)| name).collect::<Vec<_>>(),
        })
    }
}

impl KeyspaceComparison {
    fn of(status: &StatusResponse, keyspace: &KeyspaceStatus) -> KeyspaceComparison {
        let root = |node: u64, tablet: usize| {
            let node = status.nodes.iter().find(|it| it.id == node)?;
            let roots = node.roots.iter().find(|roots| roots.keyspace == keyspace.name)?;
            (roots.by_tablet.len() == keyspace.tablets.len()).then(|| roots.by_tablet[tablet])
        };
        let differences = keyspace.tablets.iter().enumerate().filter_map(|(tablet, it)| {
            let mut groups: Vec<(Option<u64>, Vec<u64>)> = Vec::new();
            for &node in &it.members {
                let root = root(node, tablet);
                match groups.iter_mut().find(|group| group.0 == root) {
                    Some(group) => group.1.push(node),
                    None => groups.push((root, vec![node])),
                }
            }
            let is_equal = matches!(&groups[..], [] | [(Some(_), _)]);
            (!is_equal).then_some(Difference { tablet, groups })
        });
        KeyspaceComparison {
            name: keyspace.name.clone(),
            tablet_count: keyspace.tablets.len(),
            differences: differences.collect(),
        }
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for KeyspaceComparison { name, tablet_count, differences } in &self.compared {
            let name = escape(name);
            if differences.is_empty() {
                writeln!(f, "{name}: the replicas of all {tablet_count} tablets are equal")?;
                continue;
            }
            let mismatch_count =
                differences.iter().filter(|difference| difference.has_mismatch()).count();
            write!(f, "{name}: {mismatch_count} of {tablet_count} tablets differ")?;
            match differences.len() - mismatch_count {
                0 => writeln!(f)?,
                count => writeln!(f, ", and {count} have an unreachable replica")?,
            }
            for Difference { tablet, groups } in differences.iter().take(LISTED_TABLET_COUNT_MAX) {
                write!(f, "  tablet {tablet:>5}: nodes ")?;
                for (index, (root, nodes)) in groups.iter().enumerate() {
                    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
                    let separator = match index.checked_sub(1).map(|it| &groups[it].0) {
                        None => "",
                        Some(previous) if previous.is_some() && root.is_some() => " vs. ",
                        Some(_) => "; ",
                    };
                    let suffix = if root.is_none() { " (unreachable)" } else { "" };
                    write!(f, "{separator}{}{suffix}", nodes.join(", "))?;
                }
                writeln!(f)?;
            }
            if differences.len() > LISTED_TABLET_COUNT_MAX {
                writeln!(f, "  and {} more", differences.len() - LISTED_TABLET_COUNT_MAX)?;
            }
        }
        for (name, engine) in &self.skipped {
            let [name, engine] = [name, engine].map(escape);
            writeln!(f, "{name}: not compared, because the {engine} engine has no Merkle trees")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::{NodeStatus, Roots, TabletStatus};

    #[test]
    fn roots_from_after_a_split_are_not_compared() {
        for (by_tablet, is_split) in [(vec![7], false), (vec![7, 8], true)] {
            let roots = vec![Roots { keyspace: String::new(), by_tablet }];
            let nodes = vec![NodeStatus { roots, ..<_>::default() }];
            let tablets = vec![TabletStatus { members: vec![0], ..<_>::default() }];
            let keyspace = KeyspaceStatus { engine: "quorum".into(), tablets, ..<_>::default() };
            let status = StatusResponse { nodes, keyspaces: vec![keyspace], ..<_>::default() };
            assert_eq!(straddles_split(&status), is_split);
            assert_eq!(Comparison::of(&status).is_equal(), !is_split);
        }
    }

    #[test]
    fn unreachable_replica_is_not_shown_as_differing() {
        let groups = vec![(Some(7), vec![1, 2]), (Some(8), vec![3]), (None, vec![4])];
        let differences = vec![Difference { tablet: 0, groups }];
        let keyspace = KeyspaceComparison { name: "oaks".into(), tablet_count: 1, differences };
        let text = Comparison { compared: vec![keyspace], skipped: Vec::new() }.to_string();
        assert!(text.ends_with(": nodes 1, 2 vs. 3; 4 (unreachable)\n"), "{text}");
    }
}
