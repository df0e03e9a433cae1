//! The checks after each change of a bucket. Every process may crash at any of these states.
//!
//! 1. The current catalog and all its files exist.
//! 2. A catalog lists every retained time that its predecessor lists.

use super::snapshot::Snapshot;
use crate::format::catalog::Catalog;
use crate::format::file::{CATALOGS, Node, Tree, catalog_name};
use crate::format::slice::Slice;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Invariants {
    pub(crate) catalog: Catalog,
    pub(crate) needed: BTreeSet<String>,
    /// The files under each node, by its ID. This does not rely on the sweep's inventory.
    subtrees: BTreeMap<u64, Vec<String>>,
}

impl Invariants {
    /// Checks the state after the file `name` was created or deleted.
    pub(super) fn check(&mut self, contents: &Snapshot, name: &str) {
        if !contents.files.contains_key(name) {
            assert!(!self.needed.contains(name), "{name} was deleted while it is needed");
        } else if name.starts_with(CATALOGS) && *name > *catalog_name(self.catalog.sequence) {
            let (catalog, mut needed) = (contents.json::<Catalog>(name), BTreeSet::new());
            for chain in catalog.keyspaces.values().flat_map(|keyspace| keyspace.chains()) {
                let pages = chain.bases.iter().chain(&chain.pending).flat_map(|base| &base.pages);
                needed.extend(pages.flat_map(|node| self.subtree(contents, node, true)));
                needed.extend(chain.log.iter().flat_map(|it| self.subtree(contents, it, false)));
            }
            needed.insert(name.to_owned());
            for file in needed.difference(&self.needed) {
                assert!(contents.files.contains_key(file), "{name} needs the missing {file}");
            }
            self.check_windows(&catalog);
            (self.catalog, self.needed) = (catalog, needed);
        }
    }

    fn check_windows(&self, next: &Catalog) {
        let horizon_ms = next.horizon_ms();
        for (id, keyspace) in &self.catalog.keyspaces {
            let (old, later) = (self.catalog.windows(keyspace), next.keyspaces.get(id));
            let new = Vec::from_iter(later.iter().flat_map(|it| next.windows(it)).map(|it| it.0));
            let exists = later.is_some_and(|it| !it.is_dropped);
            assert!(!exists || old.is_empty() || !new.is_empty(), "{id} lost its last point");
            for (window, _) in old.iter().filter(|it| it.0.last_ms >= horizon_ms) {
                let is_kept = new.iter().any(|it| {
                    it.first_ms <= window.first_ms.max(horizon_ms) && window.last_ms <= it.last_ms
                });
                assert!(is_kept, "{window:?} is not in {new:?}");
            }
        }
    }

    fn subtree(&mut self, contents: &Snapshot, node: &Node, is_base: bool) -> Vec<String> {
        if let Some(names) = self.subtrees.get(&node.file.id) {
            return names.clone();
        }
        let mut names = vec![node.file.name()];
        if node.height > 0 {
            let children: Tree = contents.json(&names[0]);
            names.extend(children.iter().flat_map(|child| self.subtree(contents, child, is_base)));
        } else if is_base {
            let slices: Vec<Slice> = contents.json(&names[0]);
            names.extend(slices.iter().flat_map(Slice::files).map(|file| file.name()));
        }
        self.subtrees.insert(node.file.id, names.clone());
        names
    }
}
