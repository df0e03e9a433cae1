//! The list of paths in a SELECT clause.

use crate::base::error::{Error, Result};
use crate::expression::{Footprint, Path, Projection, Selector, Step};
use crate::value::Item;
use std::collections::BTreeMap;

/// Unlike a projection, columns flatten an item: `a.b[0]` becomes the attribute `b[0]`.
#[derive(Debug)]
pub(crate) struct Columns(BTreeMap<String, Path>);

impl Columns {
    pub(super) fn new(paths: Vec<Path>) -> Result<Columns> {
        let mut columns = BTreeMap::new();
        for path in &paths {
            if columns.insert(column_name(path), path.clone()).is_some() {
                return Err(Error::validation(format!(
                    "Duplicate identifiers in select clause: {}",
                    column_name(path)
                )));
            }
        }
        // This rejects overlapping paths, so no value is returned twice.
        Projection::new(paths)?;
        Ok(Columns(columns))
    }
}

impl Footprint for Columns {
    fn heap_bytes(&self) -> usize {
        self.0.iter().map(|it| size_of::<(String, Path)>() + it.0.len() + it.1.heap_bytes()).sum()
    }
}

impl Selector for Columns {
    fn attributes(&self) -> Vec<&str> {
        self.0.values().map(|it| it.name.as_str()).collect()
    }

    fn apply(&self, item: &Item) -> Item {
        let columns = self.0.iter();
        columns.filter_map(|(name, path)| Some((name.clone(), path.get(item)?.clone()))).collect()
    }
}

fn column_name(path: &Path) -> String {
    path.steps.iter().fold(path.name.clone(), |name, step| match step {
        Step::Key(key) => key.clone(),
        Step::Index(index) => format!("{name}[{index}]"),
    })
}
