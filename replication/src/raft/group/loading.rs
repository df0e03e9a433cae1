//! Reads the stored state of a group, one store request at a time.

use crate::base::ids::Epoch;
use crate::cluster::Feature;
use crate::raft::io::lineage::Stage;
use crate::raft::io::{Io, Purpose};
use crate::raft::split::ancestor::{Ancestor, read_children};
use crate::raft::state::layout::{self, Applied, Inherited, StoredGroup, decode_entries};
use crate::raft::state::opening::Opening;
use crate::storage::{PageLimits, Span, StoreError, StoreRequest, StoreResponse, StoreResult};
use bytes::Bytes;

/// A load in progress, named after the read in flight.
#[derive(Debug)]
pub(super) enum Loading {
    Key,
    /// The group keys of the children, because the group's own is corrupt.
    Children,
    Resident(Box<Opening>),
    Log(Box<Opening>),
    /// The next entry of the log, because a scan has failed.
    Entry(Box<Opening>),
    Receipts(Box<Opening>),
}

/// The outcome of a read.
#[derive(Debug)]
pub(super) enum Loaded {
    Pending(Loading),
    /// The read has failed, but not from corruption.
    Failed,
    /// The parent may not have split on this node.
    Unborn,
    /// The node has no replica. If it had one, it deleted it in this epoch.
    Absent(Option<Epoch>),
    Unloadable,
    Replica(Box<Opening>),
    Ended(Box<Ancestor>),
}

fn read_page(io: &mut Io<'_, '_>, span: Span) {
    let limits = PageLimits::bulk(io.shared.limits.page_bytes as usize);
    io.store(Purpose::Load, StoreRequest::Scan(io.state(), span, limits));
}

fn read_log(io: &mut Io<'_, '_>, opening: Box<Opening>) -> Loaded {
    read_page(io, layout::log_span(io.range, opening.next_index(), u64::MAX));
    Loaded::Pending(Loading::Log(opening))
}

fn next_log_key(io: &mut Io<'_, '_>, opening: &Opening) -> Bytes {
    io.key(&layout::log_key(io.range, opening.next_index()))
}

/// Handles the group key and the applied position. Returns `None` if they are corrupt.
fn on_key(io: &mut Io<'_, '_>, values: &[Option<Bytes>], is_born: bool) -> Option<Loaded> {
    let [stored, applied] = values else { return None };
    let Some(stored) = stored else {
        return match io.parent() {
            Some(_) => (!is_born).then_some(Loaded::Unborn),
            None => Some(Loaded::Absent(None)),
        };
    };
    let (state, log, inherited) = match layout::decode_state(stored)? {
        StoredGroup::Replica(state, log) => (state, log, Inherited::default()),
        StoredGroup::Child(state, log, inherited) => (state, log, inherited),
        StoredGroup::Retired(epoch) => return Some(Loaded::Absent(Some(epoch))),
        StoredGroup::Ended(ended) => return Some(Loaded::Ended(Box::new(Ancestor::open(ended)))),
        StoredGroup::Vacant => return Some(Loaded::Absent(None)),
        StoredGroup::Unloadable => return Some(Loaded::Unloadable),
    };
    let applied = applied.as_ref().map(|it| layout::decode_state(it));
    let applied = applied.unwrap_or(Some(Applied::default()))?;
    read_page(io, layout::resident_span(io.range));
    let opening = Opening { state, log, inherited, applied, ..Opening::default() };
    Some(Loaded::Pending(Loading::Resident(Box::new(opening))))
}

/// Only a group that has started and not ended on this node may be `Unloadable`, because that role
/// deletes the records in the end.
fn on_corrupt_key(io: &mut Io<'_, '_>, is_born: bool) -> Loaded {
    if io.parent().is_some() && !is_born {
        io.query_birth();
        return Loaded::Unborn;
    }
    read_children(io, Purpose::Load);
    Loaded::Pending(Loading::Children)
}

fn corrupt_parent(has_ended: bool) -> Loaded {
    if !has_ended {
        return Loaded::Unloadable;
    }
    let mut ancestor = Box::<Ancestor>::default();
    ancestor.mark_corrupt();
    ancestor.repeat_birth();
    Loaded::Ended(ancestor)
}

fn on_log_page(
    io: &mut Io<'_, '_>,
    mut opening: Box<Opening>,
    entries: &[(Bytes, Bytes)],
    is_last: bool,
) -> Loaded {
    let Some(entries) = decode_entries(entries) else { return Loaded::Unloadable };
    if entries.first().is_some_and(|it| it.position.index != opening.next_index()) {
        return Loaded::Unloadable;
    }
    opening.entries.extend(entries);
    if !is_last {
        return read_log(io, opening);
    }
    let keys = opening.receipt_keys(io.range);
    if keys.is_empty() {
        return Loaded::Replica(opening);
    }
    io.store(Purpose::Load, StoreRequest::read(io.state(), keys));
    Loaded::Pending(Loading::Receipts(opening))
}

impl Loading {
    pub(super) fn start(io: &mut Io<'_, '_>) -> Loading {
        let keys = [layout::group_key(io.range), io.key(&layout::applied_key(io.range))];
        io.store(Purpose::Load, StoreRequest::read(io.state(), keys.into_iter().collect()));
        Loading::Key
    }

    /// Handles the result of the read in flight. `is_born` is whether the parent had reported its
    /// split before the load started.
    pub(super) fn on_read(
        self,
        io: &mut Io<'_, '_>,
        response: StoreResult,
        is_born: bool,
    ) -> Loaded {
        use StoreResponse::{Page, Values};
        let intact = match response {
            Ok(response) => Some(response),
            Err(StoreError::Corruption) => None,
            Err(_) => return Loaded::Failed,
        };
        match (self, intact) {
            (Loading::Key, Some(Values(values))) => {
                on_key(io, &values, is_born).unwrap_or_else(|| on_corrupt_key(io, is_born))
            }
            (Loading::Key, _) => on_corrupt_key(io, is_born),
            (Loading::Children, Some(Values(keys))) => {
                corrupt_parent(keys.iter().any(Option::is_some))
            }
            // If it has not ended, its children become unloadable in its place.
            (Loading::Children, _) => corrupt_parent(io.stage() != Stage::Current),
            (Loading::Resident(mut opening), Some(Page { entries, is_last })) => {
                opening.resident.load(&entries);
                let Some((key, _)) = entries.last().filter(|_| !is_last) else {
                    return read_log(io, opening);
                };
                read_page(io, layout::resident_span(io.range).after(key));
                Loaded::Pending(Loading::Resident(opening))
            }
            (Loading::Resident(mut opening), _) => {
                opening.is_corrupt = true;
                opening.resident.is_corrupt = io.cx.cluster.allows(Feature::RaftRepair);
                read_log(io, opening)
            }
            (Loading::Log(opening), Some(Page { entries, is_last })) => {
                on_log_page(io, opening, &entries, is_last)
            }
            // A scan reads a block of every table, even one with only applied or deleted entries.
            // A lookup skips those tables, and the log has no gaps.
            (Loading::Log(opening), _) => {
                let keys = std::iter::once(next_log_key(io, &opening)).collect();
                io.store(Purpose::Load, StoreRequest::read(io.state(), keys));
                Loaded::Pending(Loading::Entry(opening))
            }
            (Loading::Entry(opening), Some(Values(values))) => {
                let key = next_log_key(io, &opening);
                let entries = Vec::from_iter(values[0].clone().map(|entry| (key, entry)));
                on_log_page(io, opening, &entries, entries.is_empty())
            }
            (Loading::Entry(_), _) => Loaded::Unloadable,
            (Loading::Receipts(mut opening), Some(Values(receipts))) => {
                opening.on_receipts(&receipts);
                Loaded::Replica(opening)
            }
            (Loading::Receipts(mut opening), _) => {
                opening.on_corrupt_receipts();
                Loaded::Replica(opening)
            }
        }
    }
}
