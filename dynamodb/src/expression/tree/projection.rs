//! Selects parts of an item.

use super::path::{Path, attribute_names, check_disjoint, sorted_positions};
use crate::base::error::Result;
use crate::value::{Item, Value};
use std::cmp::Ordering;

/// Builds the result of a read from parts of an item.
pub(crate) trait Selector {
    /// Returns the top-level attributes that it reads.
    fn attributes(&self) -> Vec<&str>;

    /// Copies the selected parts that exist.
    fn apply(&self, item: &Item) -> Item;
}

/// Disjoint paths, sorted.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Projection(pub(super) Vec<Path>);

impl Projection {
    /// Fails if a path is invalid, or two paths overlap or conflict.
    pub(crate) fn new(paths: Vec<Path>) -> Result<Projection> {
        let paths: Vec<&Path> = paths.iter().collect();
        check_disjoint(&paths).map(|()| Projection::of_disjoint(&paths))
    }

    pub(super) fn of_disjoint(paths: &[&Path]) -> Projection {
        Projection(sorted_positions(paths).into_iter().map(|at| paths[at].clone()).collect())
    }

    pub(crate) fn paths(&self) -> Vec<&Path> {
        self.0.iter().collect()
    }
}

impl Selector for Projection {
    fn attributes(&self) -> Vec<&str> {
        attribute_names(self.paths())
    }

    /// List elements keep their order, but not their indexes.
    fn apply(&self, item: &Item) -> Item {
        select_entries(item, &self.0, 0)
    }
}

/// Returns the paths for which `step` returns `wanted`. With a search for each part of an item, a
/// page does not cost the product of its items and the paths.
fn group<'a, T: Ord>(paths: &'a [Path], wanted: T, step: impl Fn(&'a Path) -> T) -> &'a [Path] {
    let end =
        |tie| paths.binary_search_by(|it| step(it).cmp(&wanted).then(tie)).unwrap_or_else(|at| at);
    &paths[end(Ordering::Greater)..end(Ordering::Less)]
}

fn select_entries(map: &Item, paths: &[Path], level: usize) -> Item {
    let entries = map.iter().filter_map(|(key, value)| {
        let group = group(paths, Some(key), |it| it.key_at(level));
        select(value, group, level).map(|it| (key.to_owned(), it))
    });
    entries.collect()
}

fn select_elements(list: &[Value], paths: &[Path], level: usize) -> Vec<Value> {
    let elements = list.iter().enumerate().filter_map(|(index, value)| {
        select(value, group(paths, Some(index), |it| it.index_at(level)), level)
    });
    elements.collect()
}

/// Selects from `value`, which all `paths` reach at `level`.
fn select(value: &Value, paths: &[Path], level: usize) -> Option<Value> {
    match value {
        _ if paths.first()?.steps.len() == level => Some(value.clone()),
        Value::M(map) => {
            Some(select_entries(map, paths, level + 1)).filter(|it| !it.is_empty()).map(Value::M)
        }
        Value::L(list) => {
            Some(select_elements(list, paths, level + 1)).filter(|it| !it.is_empty()).map(Value::L)
        }
        _ => None,
    }
}
