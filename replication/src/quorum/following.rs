//! A replica that holds what its coordinator held takes the step that the coordinator took, instead
//! of joining records: its store compares bytes and changes them in one call, and mostly nothing is
//! decoded.
//!
//! Mostly all replicas of a key hold the same record, byte for byte. So a coordinator sends with
//! the new record a hash of the old one, and what the change does to the leaf's sum and to the
//! graves ([`Step`]). Where the hash is right, that is what joining would come to; where it is not,
//! or the store must read from the device first, the records are joined. There are no steps where
//! the others may hold something that the coordinator does not know of.

use super::message::{Records, Step, Steps};
use super::replica::{Mark, Old};
use crate::base::planted::{Bug, planted};
use crate::engine::EngineContext;
use crate::store::{Call, Change, Keys, Leaf, Table, hash_of, token_of};
use crate::version::{Record, Watermark};
use bytes::Bytes;

/// The steps from the old records of a write to its new ones, which are there `encoded`, too. There
/// are none unless all of them have one value, and had.
pub(super) fn steps(
    records: &[(Bytes, Record)],
    old: &[Old<'_>],
    marks: &[Mark],
    encoded: &Records,
) -> Steps {
    let one = |at: usize| {
        let (old, new, mark) = (&old[at], &records[at].1, marks[at]);
        let before = hash_of(old.stored.filter(|_| old.is_plain && new.siblings().len() == 1)?);
        let difference = mark.hash.wrapping_sub(old.mark.hash);
        Some(Step::new(before, difference, (old.mark.is_grave, mark.is_grave), &encoded[at]))
    };
    (0..old.len()).map(one).collect::<Option<Steps>>().unwrap_or_default()
}

/// True if they are the steps to these records, whose form is known here: mostly nobody looks into
/// them after this.
pub(super) fn lead_to(records: &Records, steps: &Steps) -> bool {
    records.len() == steps.len()
        && records.is_sorted_by(|one, next| one.0 < next.0)
        && records
            .iter()
            .zip(steps)
            .all(|(record, step)| Record::has_supported_version(&record.1) && step.is_to(record))
}

/// Has the store take the steps if it holds what they begin with.
pub(super) fn follow(
    scope: &EngineContext<'_>,
    keys: Keys,
    records: &Records,
    steps: &Steps,
) -> Call {
    let mut changes = Vec::with_capacity(2 * records.len());
    for ((key, record), step) in records.iter().zip(steps) {
        changes.push(Change::Put(Table::Records(scope.id), key.clone(), record.clone()));
        if step.difference != 0 && !planted(Bug::MerkleUpdateSkipped) {
            changes.push(add(scope, key, step.difference));
        }
        changes.extend(bury(scope, key, step.graves.0, step.graves.1));
    }
    let hashes = steps.iter().map(|step| step.before).collect();
    Call::WriteIf { table: Table::Records(scope.id), keys, hashes, changes }
}

/// True if joining comes to what the steps say, wherever no floor covers the new dots: one that
/// does was made by bytes that were damaged on their way.
pub(super) fn follows(
    scope: &EngineContext<'_>,
    old: &[Old<'_>],
    records: &Records,
    steps: &Steps,
) -> bool {
    let conflict = scope.keyspace().settings().conflict;
    let stored = old.iter().filter_map(|old| old.stored);
    stored.zip(records.iter().zip(steps)).all(|(old, ((key, new), step))| {
        let Some((mut own, new)) = Record::decode(old).ok().zip(Record::decode(new).ok()) else {
            return false;
        };
        let before = Mark::of(key, &own);
        own.merge(&new, conflict, &Watermark::NONE, &Watermark::NONE);
        let after = Mark::of(key, &own);
        own == new
            && step.difference == after.hash.wrapping_sub(before.hash)
            && step.graves == (before.is_grave, after.is_grave)
    })
}

/// Tells the leaf of a key that its sum is another one.
pub(super) fn add(scope: &EngineContext<'_>, key: &Bytes, difference: u64) -> Change {
    let leaf = Leaf::of(scope.keyspace().settings().tablets, token_of(key));
    Change::Add(scope.id, leaf, difference as i64)
}

/// Digs a grave or fills it.
pub(super) fn bury(
    scope: &EngineContext<'_>,
    key: &Bytes,
    was_grave: bool,
    is_grave: bool,
) -> Option<Change> {
    let graves = Table::Graves(scope.id);
    match (was_grave, is_grave) {
        (false, true) => Some(Change::Put(graves, key.clone(), Bytes::new())),
        (true, false) => Some(Change::Delete(graves, key.clone())),
        _ => None,
    }
}
