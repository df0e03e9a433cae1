//! Consistency checkers for a history of client operations.
//!
//! Every write has a unique value, so a read identifies exactly which writes it observed. Each
//! [`WorkloadKind`] has its own checker. [`values`] knows what each write replaced, because clients
//! replace only values that they have read. [`register`] checks linearizability without a search,
//! using the zones of Gibbons and Korach ("Testing Shared Memories", 1997).
//!
//! In an [`Operation`], `discipline` is the workload kind, `saw` holds the values that a write
//! replaces, and `found()` returns the values that a read returned.

use super::history::{Operation, Outcome, WorkloadKind, WriteId};
use crate::membership::SKEW_MAX_MS;
use crate::request::Level;
use std::collections::{BTreeMap, BTreeSet};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::{last_writer_wins as last, overwrites as over, session_order as in_turn};

/// Checks the history of every key.
///
/// # Errors
/// Describes the first violation, with the key and its history.
pub fn check(history: &[Operation]) -> Result<(), String> {
    check_each_key(history, |workload, operations| match workload {
        WorkloadKind::Values | WorkloadKind::Local | WorkloadKind::Each => values(operations),
        WorkloadKind::Register => register(operations),
        WorkloadKind::Last => session_order(operations).and_then(|()| last_writer_wins(operations)),
        WorkloadKind::Over => session_order(operations).and_then(|()| overwrites(operations)),
        WorkloadKind::Bag | WorkloadKind::Brief => Ok(()),
    })
}

/// Checks that no key returned an invented value, and applies `check_key` to each.
pub(super) fn check_each_key(
    history: &[Operation],
    check_key: impl Fn(WorkloadKind, &[&Operation]) -> Result<(), String>,
) -> Result<(), String> {
    let mut keys: BTreeMap<(WorkloadKind, u64), Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        keys.entry((operation.discipline, operation.key)).or_default().push(operation);
    }
    for ((workload, key), operations) in &keys {
        let result =
            check_values_were_written(operations).and_then(|()| check_key(*workload, operations));
        if let Err(violation) = result {
            let lines: Vec<String> =
                operations.iter().map(|operation| format_operation(operation)).collect();
            return Err(format!("{workload:?} {key}: {violation}\n{}", lines.join("\n")));
        }
    }
    Ok(())
}

fn format_operation(operation: &Operation) -> String {
    let ms = |us: u64| match us {
        u64::MAX => "never".to_owned(),
        us => format!("{}.{:03}", us / 1000, us % 1000),
    };
    let description = match operation.write {
        Some(write) if operation.is_deletion => {
            format!("delete {write} replacing {:?}", operation.saw)
        }
        Some(write) => format!("write {write} replacing {:?}", operation.saw),
        None => "read".to_owned(),
    };
    let (begin, end) = (ms(operation.begin_us), ms(operation.end_us));
    format!(
        "  {begin:>12} to {end:>12} ms  {description}: {:?} ({:?} in datacenter {})",
        operation.outcome, operation.level, operation.datacenter
    )
}

/// Checks that every value read comes from a write that had begun and was not rejected.
fn check_values_were_written(operations: &[&Operation]) -> Result<(), String> {
    let writes: BTreeMap<WriteId, &&Operation> =
        operations.iter().filter_map(|operation| Some((operation.write?, operation))).collect();
    for read in operations {
        for value in read.found().into_iter().flatten() {
            match writes.get(value) {
                Some(write) if write.begin_us > read.end_us => {
                    return Err(format!("value {value} was read before it was written"));
                }
                Some(write) if matches!(write.outcome, Outcome::Refused(_)) => {
                    return Err(format!("value {value} was read although its write was rejected"));
                }
                Some(write) if write.is_deletion => {
                    return Err(format!("write {value} is a deletion but was read as a value"));
                }
                Some(_) => {}
                None => return Err(format!("value {value} was read but never written")),
            }
        }
    }
    Ok(())
}

/// Returns true if the quorums of `earlier` and `read` must intersect, so that `read` observes
/// whatever `earlier` wrote or returned.
fn quorums_intersect(earlier: &Operation, read: &Operation) -> bool {
    match (earlier.level, read.level) {
        (Level::LocalQuorum, Level::LocalQuorum) => earlier.datacenter == read.datacenter,
        // A majority of all replicas can be a minority in one datacenter.
        (Level::LocalQuorum, Level::Quorum) | (Level::Quorum, Level::LocalQuorum) => false,
        _ => true,
    }
}

/// Returns, for each value, the time from which reads with the level and datacenter of `read` must
/// observe it. That is when its write was acknowledged or a read first returned it.
fn visibility_times(read: &Operation, operations: &[&Operation]) -> BTreeMap<WriteId, u64> {
    let mut visible_since: BTreeMap<WriteId, u64> = BTreeMap::new();
    for operation in operations.iter().filter(|it| quorums_intersect(it, read)) {
        let written = operation.write.filter(|_| operation.is_acknowledged());
        for value in written.iter().chain(operation.found().into_iter().flatten()) {
            let time_us = visible_since.entry(*value).or_insert(u64::MAX);
            *time_us = (*time_us).min(operation.end_us);
        }
    }
    visible_since
}

/// Checks a key whose writes pass back causal contexts.
///
/// A quorum read must return every value that was acknowledged or read before it began, unless a
/// write that had seen the value may have replaced it. It must not return a value that was
/// definitely replaced. Across datacenters, these rules apply only to levels whose quorums
/// intersect.
///
/// # Errors
/// Describes a read that returned a replaced value or missed a value.
pub fn values(operations: &[&Operation]) -> Result<(), String> {
    let writes: Vec<&&Operation> =
        operations.iter().filter(|operation| operation.write.is_some()).collect();
    // A cache of `visibility_times`, which depends only on the read's level and datacenter.
    let mut visibility: Vec<((Level, usize), BTreeMap<WriteId, u64>)> = Vec::new();
    for read in operations {
        let Some(values_read) = read.found() else { continue };
        for value in values_read {
            let replacing_write = writes.iter().find(|write| {
                let has_completed = write.is_acknowledged() && write.end_us < read.begin_us;
                has_completed && write.saw.contains(value) && quorums_intersect(write, read)
            });
            if let Some(replacing_id) = replacing_write.and_then(|write| write.write) {
                let at = read.begin_us / 1000;
                return Err(format!(
                    "the read at {at} ms returned value {value}, which write {replacing_id} had \
                     replaced"
                ));
            }
        }
        let kind = (read.level, read.datacenter);
        let at = visibility
            .iter()
            .position(|(cached_kind, _)| *cached_kind == kind)
            .unwrap_or_else(|| {
                visibility.push((kind, visibility_times(read, operations)));
                visibility.len() - 1
            });
        let visibility = &visibility[at].1;
        for write in &writes {
            let Some(value) = write.write.filter(|_| !write.is_deletion) else { continue };
            let must_be_visible = visibility.get(&value).is_some_and(|at| *at < read.begin_us);
            if !must_be_visible || values_read.contains(&value) {
                continue;
            }
            let may_be_replaced = writes.iter().any(|other| {
                other.begin_us < read.end_us
                    && other.saw.contains(&value)
                    && !matches!(other.outcome, Outcome::Refused(_))
            });
            if !may_be_replaced {
                let at = read.begin_us / 1000;
                return Err(format!(
                    "the read at {at} ms is missing value {value}, which no write replaced"
                ));
            }
        }
    }
    Ok(())
}

/// The interval between the earliest end and the latest start of all operations on one value. In a
/// *forward* zone the earliest end comes first, so the register must hold the value throughout.
struct Zone {
    value: WriteId,
    first_end: u64,
    last_begin: u64,
}

impl Zone {
    fn is_forward(&self) -> bool {
        self.first_end < self.last_begin
    }

    fn low(&self) -> u64 {
        self.first_end.min(self.last_begin)
    }

    fn high(&self) -> u64 {
        self.first_end.max(self.last_begin)
    }
}

/// Checks that the key is a linearizable register: it behaves like a single copy, and each write
/// takes effect at one instant between its start and its end. The key is initially empty and is
/// never deleted.
///
/// # Errors
/// Names two values that cannot be ordered.
pub fn register(operations: &[&Operation]) -> Result<(), String> {
    let mut zones: BTreeMap<WriteId, Zone> = BTreeMap::new();
    // Value 0 represents the initial empty state, written at time 0.
    zones.insert(0, Zone { value: 0, first_end: 0, last_begin: 0 });
    for operation in operations {
        let value = match (&operation.outcome, operation.write) {
            (Outcome::Read(values_read), _) if values_read.len() > 1 => {
                return Err(format!(
                    "a read of a register returned several values: {values_read:?}"
                ));
            }
            (Outcome::Read(values_read), _) => values_read.first().copied().unwrap_or(0),
            (Outcome::Refused(_), _) | (_, None) => continue,
            (_, Some(write)) => write,
        };
        let empty_zone = Zone { value, first_end: u64::MAX, last_begin: 0 };
        let zone = zones.entry(value).or_insert(empty_zone);
        zone.first_end = zone.first_end.min(operation.end_us);
        zone.last_begin = zone.last_begin.max(operation.begin_us);
    }
    // A write that was neither acknowledged nor read may never have taken effect.
    let zones: Vec<Zone> = zones.into_values().filter(|zone| zone.first_end != u64::MAX).collect();
    let mut forward: Vec<&Zone> = zones.iter().filter(|zone| zone.is_forward()).collect();
    forward.sort_by_key(|zone| zone.low());
    for pair in forward.windows(2) {
        if pair[1].low() < pair[0].high() {
            let (a, b) = (pair[0].value, pair[1].value);
            return Err(format!(
                "values {a} and {b} were each observed both before and after the other"
            ));
        }
    }
    for zone in zones.iter().filter(|zone| !zone.is_forward()) {
        let enclosing =
            forward.iter().find(|other| other.low() < zone.low() && zone.high() < other.high());
        if let Some(enclosing) = enclosing {
            let (a, b) = (zone.value, enclosing.value);
            return Err(format!(
                "value {a} took effect during an interval in which the register must have held \
                 value {b}"
            ));
        }
    }
    Ok(())
}

/// Checks that a write without a causal context replaces every value that the same client wrote or
/// read earlier, regardless of which replicas held those values.
///
/// # Errors
/// Describes a later read that still returned such a value.
pub fn session_order(operations: &[&Operation]) -> Result<(), String> {
    let writes = operations
        .iter()
        .filter(|operation| operation.write.is_some() && operation.is_acknowledged());
    for write in writes {
        let earlier_operations = operations.iter().filter(|operation| {
            operation.client == write.client
                && operation.end_us <= write.begin_us
                && operation.write != write.write
        });
        let observed_values: BTreeSet<WriteId> = earlier_operations
            .flat_map(|operation| {
                let written = operation.write.filter(|_| operation.is_acknowledged());
                written.into_iter().chain(operation.found().into_iter().flatten().copied())
            })
            .collect();
        for read in operations.iter().filter(|operation| operation.begin_us > write.end_us) {
            let values_read = read.found().into_iter().flatten();
            if let Some(stale_value) =
                values_read.copied().find(|value| observed_values.contains(value))
            {
                let (read_ms, replacing_id) = (read.begin_us / 1000, write.write.unwrap_or(0));
                return Err(format!(
                    "the read at {read_ms} ms returned value {stale_value}, which write \
                     {replacing_id} had replaced"
                ));
            }
        }
    }
    Ok(())
}

/// Checks a key whose writes have no causal context. An acknowledged value must stay visible unless
/// a later or concurrent write may have replaced it.
///
/// # Errors
/// Describes a read that missed such a value.
pub fn overwrites(operations: &[&Operation]) -> Result<(), String> {
    let writes: Vec<&&Operation> =
        operations.iter().filter(|operation| operation.write.is_some()).collect();
    for read in operations {
        let Some(values_read) = read.found() else { continue };
        let values =
            writes.iter().filter(|operation| operation.is_acknowledged() && !operation.is_deletion);
        for value in values.filter(|operation| operation.end_us < read.begin_us) {
            let may_replace = |other: &&&&Operation| {
                other.write != value.write
                    && other.begin_us < read.end_us
                    && other.end_us > value.begin_us
                    && !matches!(other.outcome, Outcome::Refused(_))
            };
            let Some(id) = value.write.filter(|id| !values_read.contains(id)) else { continue };
            if writes.iter().find(may_replace).is_none() {
                let read_ms = read.begin_us / 1000;
                return Err(format!(
                    "the read at {read_ms} ms is missing value {id}, which no write replaced"
                ));
            }
        }
    }
    Ok(())
}

/// The maximum difference between the clocks of two nodes that accept last-writer-wins writes.
const CLOCK_DIFFERENCE_MAX_US: u64 = 2 * SKEW_MAX_MS * 1000 + 200_000;

/// Checks a last-writer-wins key. Despite clock faults, an acknowledged write must win over every
/// write that ended more than the maximum clock difference before it began. After the first
/// acknowledged write, the key must always have a value.
///
/// # Errors
/// Describes a read that returned the older value or no value.
pub fn last_writer_wins(operations: &[&Operation]) -> Result<(), String> {
    let write = |operation: &&&Operation| operation.write.is_some() && operation.is_acknowledged();
    let writes: Vec<&&Operation> = operations.iter().filter(write).collect();
    for read in operations {
        let Some(values_read) = read.found() else { continue };
        let Some(value) = values_read.first() else {
            // This workload has no deletions.
            match writes
                .iter()
                .find(|write| write.end_us < read.begin_us)
                .and_then(|operation| operation.write)
            {
                Some(lost) => {
                    let read_ms = read.begin_us / 1000;
                    return Err(format!(
                        "the read at {read_ms} ms returned no value, although write {lost} had \
                         been acknowledged"
                    ));
                }
                None => continue,
            }
        };
        let Some(returned_write) = writes.iter().find(|operation| operation.write == Some(*value))
        else {
            continue;
        };
        let later = writes.iter().find(|operation| {
            operation.begin_us > returned_write.end_us.saturating_add(CLOCK_DIFFERENCE_MAX_US)
                && operation.end_us < read.begin_us
        });
        if let Some(later) = later.and_then(|operation| operation.write) {
            let read_ms = read.begin_us / 1000;
            return Err(format!(
                "the read at {read_ms} ms returned value {value}, although the later write {later} \
                 had been acknowledged"
            ));
        }
    }
    Ok(())
}

/// Checks that every acknowledged write to a [`WorkloadKind::Bag`] key survived. `final_values`
/// holds the values of each key after the cluster converged.
///
/// # Errors
/// Describes the lost write.
pub fn bags(
    history: &[Operation],
    final_values: &BTreeMap<u64, BTreeSet<WriteId>>,
) -> Result<(), String> {
    let adds = history.iter().filter(|operation| {
        operation.discipline == WorkloadKind::Bag && operation.is_acknowledged()
    });
    for operation in adds {
        let Some(value) = operation.write else { continue };
        if !final_values.get(&operation.key).is_some_and(|values| values.contains(&value)) {
            return Err(format!(
                "bag {} lost an acknowledged value:\n{}",
                operation.key,
                format_operation(operation)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(write: WriteId, begin_us: u64, end_us: u64, replaces: &[WriteId]) -> Operation {
        let outcome = match end_us {
            u64::MAX => Outcome::Unknown,
            _ => Outcome::Written { is_deferred: false },
        };
        Operation {
            discipline: WorkloadKind::Register,
            key: 1,
            write: Some(write),
            is_deletion: false,
            saw: replaces.iter().copied().collect(),
            level: Level::Quorum,
            datacenter: 0,
            client: 0,
            begin_us,
            end_us,
            outcome,
        }
    }

    fn read(values_read: &[WriteId], begin_us: u64, end_us: u64) -> Operation {
        let outcome = Outcome::Read(values_read.iter().copied().collect());
        Operation { write: None, outcome, ..write(0, begin_us, end_us, &[]) }
    }

    fn is_linearizable(operations: &[Operation]) -> bool {
        register(&operations.iter().collect::<Vec<_>>()).is_ok()
    }

    fn passes_values_check(operations: &[Operation]) -> bool {
        values(&operations.iter().collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn register_check_detects_stale_reads() {
        let pending = write(1, 10, u64::MAX, &[]);
        assert!(is_linearizable(&[pending.clone(), read(&[], 20, 30), read(&[1], 40, 50)]));
        assert!(!is_linearizable(&[pending.clone(), read(&[1], 20, 30), read(&[], 40, 50)]));
        assert!(is_linearizable(&[pending, read(&[1], 20, 45), read(&[], 40, 50)]));
        let both = [write(1, 10, 20, &[]), write(2, 30, 40, &[])];
        assert!(!is_linearizable(&[&both[..], &[read(&[1], 50, 60)]].concat()), "stale read");
        assert!(is_linearizable(&[&both[..], &[read(&[1], 35, 60)]].concat()));
        let concurrent_writes = [write(1, 10, 20, &[]), write(2, 12, 18, &[])];
        let reads = [read(&[1], 30, 40), read(&[2], 50, 60)];
        assert!(
            !is_linearizable(&[&concurrent_writes[..], &reads, &[read(&[1], 70, 80)]].concat()),
            "an overwritten value reappeared"
        );
    }

    #[test]
    fn values_check_detects_lost_and_resurrected_values() {
        let first = write(1, 10, 20, &[]);
        assert!(!passes_values_check(&[first.clone(), read(&[], 30, 40)]), "lost");
        assert!(passes_values_check(&[first.clone(), read(&[1], 30, 40)]));
        let second = write(2, 50, 60, &[1]);
        assert!(passes_values_check(&[first.clone(), second.clone(), read(&[2], 70, 80)]));
        assert!(
            !passes_values_check(&[first.clone(), second.clone(), read(&[1, 2], 70, 80)]),
            "revived"
        );
        let deletion = Operation { is_deletion: true, ..second };
        assert!(passes_values_check(&[first.clone(), deletion.clone(), read(&[], 70, 80)]));
        assert!(!passes_values_check(&[first, deletion, read(&[1], 70, 80)]), "revived");
        let unknown = write(3, 10, u64::MAX, &[]);
        assert!(
            !passes_values_check(&[unknown, read(&[3], 20, 30), read(&[], 40, 50)]),
            "non-monotonic reads"
        );
    }

    #[test]
    fn overwrite_must_replace_the_clients_earlier_values() {
        let check = |operations: &[Operation]| {
            let operations: Vec<&Operation> = operations.iter().collect();
            session_order(&operations).and_then(|()| overwrites(&operations))
        };
        let (first, second) = (write(1, 10, 20, &[]), write(2, 30, 40, &[]));
        let both = [first.clone(), second.clone()];
        assert!(check(&[&both[..], &[read(&[2], 50, 60)]].concat()).is_ok());
        assert!(
            check(&[&both[..], &[read(&[1, 2], 50, 60)]].concat()).is_err(),
            "a replaced value reappeared"
        );
        assert!(check(&[&both[..], &[read(&[], 50, 60)]].concat()).is_err(), "lost");
        let others = [first, Operation { client: 1, ..second }];
        assert!(
            check(&[&others[..], &[read(&[1, 2], 50, 60)]].concat()).is_ok(),
            "another client's clock may differ"
        );
    }

    #[test]
    fn values_check_applies_only_to_intersecting_quorums() {
        let with_level =
            |level, datacenter, operation| Operation { level, datacenter, ..operation };
        let (local, each) = (Level::LocalQuorum, Level::EachQuorum);
        let first = write(1, 10, 20, &[]);
        let local_write = with_level(local, 0, first.clone());
        assert!(
            !passes_values_check(&[local_write.clone(), with_level(local, 0, read(&[], 30, 40))]),
            "lost"
        );
        assert!(
            passes_values_check(&[local_write.clone(), with_level(local, 1, read(&[], 30, 40))]),
            "the other datacenter may lag"
        );
        assert!(passes_values_check(&[
            local_write.clone(),
            with_level(Level::Quorum, 0, read(&[], 30, 40))
        ]));
        assert!(!passes_values_check(&[local_write, with_level(each, 1, read(&[], 30, 40))]));
        let each_quorum_write = with_level(each, 0, first);
        assert!(!passes_values_check(&[
            each_quorum_write.clone(),
            with_level(local, 1, read(&[], 30, 40))
        ]));
        let local_read = with_level(local, 0, read(&[3], 20, 30));
        let unknown = with_level(each, 0, write(3, 10, u64::MAX, &[]));
        let remote_read = with_level(local, 1, read(&[], 40, 50));
        assert!(
            passes_values_check(&[unknown.clone(), local_read.clone(), remote_read]),
            "the value was read only in another datacenter"
        );
        assert!(
            !passes_values_check(&[unknown, local_read, with_level(local, 0, read(&[], 40, 50))]),
            "non-monotonic reads"
        );
        let second = with_level(each, 1, write(2, 50, 60, &[1]));
        let late = with_level(local, 0, read(&[1], 70, 80));
        assert!(!passes_values_check(&[each_quorum_write, second, late]), "revived");
    }
}
