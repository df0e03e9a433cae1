//! Whether the replicas of each tablet hold the same.

use crate::base::text::escape;
use crate::base::wire::v1::{KeyspaceStatus, StatusResponse};
use serde_json::{Value, json};
use std::fmt;

/// Tablets that are named one by one.
const NAMED_COUNT_MAX: usize = 8;

/// A tablet whose members are not known to hold the same.
struct Difference {
    tablet: usize,
    /// By root who has it; `None` for those who did not say.
    groups: Vec<(Option<u64>, Vec<u64>)>,
}

impl Difference {
    /// False if all that have said something agree.
    fn is_certain(&self) -> bool {
        self.groups.iter().filter(|(root, _)| root.is_some()).count() > 1
    }

    fn json(&self) -> Value {
        let groups = self.groups.iter().map(|(root, nodes)| {
            json!({ "root": root.map(|root| format!("{root:016x}")), "nodes": nodes })
        });
        json!({ "tablet": self.tablet, "groups": groups.collect::<Vec<_>>() })
    }
}

struct Keyspace {
    name: String,
    tablet_count: usize,
    differences: Vec<Difference>,
}

/// What was found, by keyspace.
pub(super) struct Compared(Vec<Keyspace>);

impl Compared {
    /// Compares what the nodes have said. Keyspaces whose replication engine keeps no trees are not there.
    pub(super) fn of(status: &StatusResponse) -> Compared {
        let keyspaces = status.keyspaces.iter().filter(|keyspace| keyspace.engine == "quorum");
        Compared(keyspaces.map(|keyspace| Keyspace::of(status, keyspace)).collect())
    }

    pub(super) fn is_equal(&self) -> bool {
        self.0.iter().all(|keyspace| keyspace.differences.is_empty())
    }

    pub(super) fn json(&self) -> Value {
        let keyspaces = self.0.iter().map(|keyspace| {
            let list = |is_certain| -> Vec<Value> {
                let differences = keyspace.differences.iter();
                differences.filter(|it| it.is_certain() == is_certain).map(Difference::json).collect()
            };
            let (name, tablets) = (&keyspace.name, keyspace.tablet_count);
            json!({ "keyspace": name, "tablets": tablets, "differ": list(true), "silent": list(false) })
        });
        json!({ "is_equal": self.is_equal(), "keyspaces": keyspaces.collect::<Vec<_>>() })
    }
}

impl Keyspace {
    fn of(status: &StatusResponse, keyspace: &KeyspaceStatus) -> Keyspace {
        let root = |node: u64, tablet: usize| {
            let node = status.nodes.iter().find(|it| it.id == node)?;
            let roots = node.roots.iter().find(|roots| roots.keyspace == keyspace.name)?;
            roots.by_tablet.get(tablet).copied()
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
        Keyspace {
            name: keyspace.name.clone(),
            tablet_count: keyspace.tablets.len(),
            differences: differences.collect(),
        }
    }
}

impl fmt::Display for Compared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Keyspace { name, tablet_count, differences } in &self.0 {
            let name = escape(name);
            if differences.is_empty() {
                writeln!(f, "{name}: the replicas of all {tablet_count} tablets are equal")?;
                continue;
            }
            let differ_count = differences.iter().filter(|it| it.is_certain()).count();
            write!(f, "{name}: {differ_count} of {tablet_count} tablets differ")?;
            match differences.len() - differ_count {
                0 => writeln!(f)?,
                count => writeln!(f, ", and {count} have a replica that is silent")?,
            }
            for Difference { tablet, groups } in differences.iter().take(NAMED_COUNT_MAX) {
                let groups = groups.iter().map(|(root, nodes)| {
                    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
                    let silent = if root.is_none() { " (silent)" } else { "" };
                    format!("{}{silent}", nodes.join(", "))
                });
                let groups: Vec<String> = groups.collect();
                writeln!(f, "  tablet {tablet:>5}: nodes {}", groups.join(" against "))?;
            }
            if differences.len() > NAMED_COUNT_MAX {
                writeln!(f, "  and {} more", differences.len() - NAMED_COUNT_MAX)?;
            }
        }
        Ok(())
    }
}
