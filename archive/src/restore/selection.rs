//! Finds the keyspaces and the chains for a name and a time.

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::format_time;
use crate::format::catalog::{Catalog, Chain, Keyspace};
use std::collections::BTreeSet;

/// An error lists this many of the windows that are nearest to the time.
const LISTED_COUNT_MAX: usize = 8;

pub(super) struct Selected<'a> {
    pub(super) keyspace: &'a Keyspace,
    pub(super) chain: &'a Chain,
    pub(super) at_ms: u64,
}

/// Returns the keyspaces that have had `name`, or all.
pub(super) fn named<'a>(catalog: &'a Catalog, name: Option<&str>) -> Result<Vec<&'a Keyspace>> {
    let all = || catalog.keyspaces.values();
    let named =
        Vec::from_iter(all().filter(|it| name.is_none_or(|name| it.definition.name == name)));
    match name.filter(|_| named.is_empty()) {
        None => Ok(named),
        Some(name) => Err(ErrorKind::Invalid.with_message(format!(
            "the archive has no keyspace {name:?}; its keyspaces are {:?}",
            Vec::from_iter(BTreeSet::from_iter(all().map(|it| &it.definition.name)))
        ))),
    }
}

fn outside(catalog: &Catalog, name: &str, at_ms: u64) -> Error {
    let keyspaces = catalog.keyspaces.values().filter(|it| it.definition.name == name);
    let windows = keyspaces.flat_map(|it| catalog.good_windows(it));
    let mut windows = Vec::from_iter(windows.map(|it| it.0));
    tiny_sort::stable::sort_by_key(&mut windows, |it| {
        it.first_ms.abs_diff(at_ms).min(it.last_ms.abs_diff(at_ms))
    });
    windows.truncate(LISTED_COUNT_MAX);
    tiny_sort::stable::sort_by_key(&mut windows, |it| it.first_ms);
    let windows = Vec::from_iter(windows.iter().map(ToString::to_string)).join(", and from ");
    ErrorKind::OutsideWindow.with_message(match windows.is_empty() {
        true => {
            format!(
                "keyspace {name:?} has no window, because it has no complete base that is intact"
            )
        }
        false => format!(
            "{} is outside the window of keyspace {name:?}, which can be restored from {windows}",
            format_time(at_ms)
        ),
    })
}

/// Returns the latest time of a name, or the latest that all existing keyspaces have reached.
fn latest_ms(catalog: &Catalog, keyspaces: &[&Keyspace], is_one_name: bool) -> u64 {
    let considered = keyspaces.iter().filter(|it| is_one_name || !it.is_dropped);
    let ends = considered.filter_map(|it| Some(catalog.windows(it).last()?.0.last_ms));
    if is_one_name { ends.max() } else { ends.min() }.unwrap_or(0)
}

pub(super) fn select<'a>(
    catalog: &'a Catalog,
    name: Option<&str>,
    at_ms: Option<u64>,
) -> Result<Vec<Selected<'a>>> {
    let keyspaces = named(catalog, name)?;
    let is_latest = at_ms.is_none();
    let common_ms = at_ms.unwrap_or_else(|| latest_ms(catalog, &keyspaces, name.is_some()));
    let mut selected = Vec::<Selected<'_>>::new();
    for &keyspace in &keyspaces {
        let (windows, own_name) = (catalog.windows(keyspace), &keyspace.definition.name);
        // Only the raft keyspaces share transactions, so the others can use their last backups.
        let is_free =
            is_latest && name.is_none() && !keyspace.is_dropped && !keyspace.definition.is_raft();
        let at_ms = windows.last().filter(|_| is_free).map_or(common_ms, |it| it.0.last_ms);
        let existed = keyspace.found_ms <= at_ms
            && (!keyspace.is_dropped || !is_latest && at_ms <= keyspace.seen_ms);
        match windows.iter().rfind(|(it, _)| (it.first_ms..=it.last_ms).contains(&at_ms)) {
            Some((_, chain)) => {
                selected.retain(|other| other.keyspace.definition.name != *own_name);
                selected.push(Selected { keyspace, chain, at_ms });
            }
            None if existed && name.is_none() => {
                let error = outside(catalog, own_name, at_ms);
                return Err(error
                    .kind
                    .with_message(format!("{error}; --keyspace selects another")));
            }
            None => {}
        }
    }
    match keyspaces.first() {
        _ if !selected.is_empty() => Ok(selected),
        Some(keyspace) => Err(outside(catalog, &keyspace.definition.name, common_ms)),
        None => Err(ErrorKind::OutsideWindow.with_message("the archive has no keyspace yet")),
    }
}
