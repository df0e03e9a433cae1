//! Runs a transaction against the current values of its keys. This does no I/O.

use crate::request::{
    Expectation, RESULT_BYTES_MAX, Step, Transaction, Verdict, Version, VersionedValue,
};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Values by stored key. `None` is an absent or deleted key.
pub(super) type Inputs = BTreeMap<Bytes, Option<VersionedValue>>;

/// The new values of a transaction, sorted by stored key. `None` is a deletion.
pub(super) type Writes<'a> = SmallVec<[(&'a Bytes, Option<VersionedValue>); 1]>;

/// Returns the stored keys whose current values [`evaluate`] needs, with repetitions.
pub(super) fn read_set(transaction: &Transaction) -> impl Iterator<Item = &Bytes> {
    let steps = transaction.steps.iter();
    let reads = steps.filter(|step| matches!(step, Step::Get(_) | Step::Increment { .. }));
    let conditions = transaction.conditions.iter().map(|condition| &condition.key);
    conditions.chain(reads.map(Step::key)).map(|key| key.stored())
}

pub(super) fn is_live(value: &VersionedValue, now_ms: u64) -> bool {
    value.expires.is_none_or(|expires| now_ms < expires)
}

/// Returns the verdict of `transaction`. If it commits, the empty `writes` receives its writes,
/// which get `version`.
#[inline]
pub(super) fn evaluate<'a>(
    transaction: &'a Transaction,
    values: &Inputs,
    (version, now_ms): (Version, u64),
    writes: &mut Writes<'a>,
) -> Verdict {
    let mut verdict = run(transaction, values, (version, now_ms), writes);
    let returned = match &verdict {
        Verdict::Committed(values) | Verdict::ConditionFailed { current: values, .. } => {
            &values[..]
        }
        _ => &[],
    };
    let returned_bytes: usize = returned.iter().flatten().map(|it| it.value.len()).sum();
    if returned_bytes > RESULT_BYTES_MAX {
        verdict = Verdict::ResultTooLarge;
    }
    if !matches!(verdict, Verdict::Committed(_)) {
        writes.clear();
    }
    verdict
}

fn run<'a>(
    transaction: &'a Transaction,
    values: &Inputs,
    (version, now_ms): (Version, u64),
    writes: &mut Writes<'a>,
) -> Verdict {
    let find = |writes: &Writes<'_>, key: &Bytes| writes.binary_search_by(|it| it.0.cmp(key));
    let get = |writes: &Writes<'_>, key: &Bytes| {
        let written = find(writes, key).ok().map(|index| &writes[index].1);
        written.or(values.get(key))?.clone().filter(|value| is_live(value, now_ms))
    };
    let conditions = || transaction.conditions.iter();
    let failed = conditions().position(|condition| {
        match (&condition.expectation, get(writes, condition.key.stored())) {
            (Expectation::Absent, current) => current.is_some(),
            (_, None) => true,
            (Expectation::Present, Some(_)) => false,
            (Expectation::Version(version), Some(current)) => current.version != *version,
            (Expectation::Value(value), Some(current)) => current.value != *value,
        }
    });
    if let Some(index) = failed {
        let current = conditions().map(|it| get(writes, it.key.stored())).collect();
        return Verdict::ConditionFailed { index: index as u32, current };
    }
    let mut results = Vec::with_capacity(transaction.steps.len());
    for (index, step) in (0..).zip(&transaction.steps) {
        let key = step.key().stored();
        let (written, result) = match step {
            Step::Get(_) => {
                results.push(get(writes, key));
                continue;
            }
            Step::Put { value, expires, .. } => {
                (Some(VersionedValue { value: value.clone(), version, expires: *expires }), None)
            }
            Step::Delete(_) => (None, None),
            Step::Increment { delta, expires, .. } => {
                let (count, expires) = match get(writes, key) {
                    Some(current) => (parse_counter(&current.value), current.expires),
                    None => (Some(0), *expires),
                };
                let Some(count) = count else { return Verdict::NotACounter(index) };
                let Some(sum) = count.checked_add(*delta) else { return Verdict::Overflow(index) };
                let counter = VersionedValue { value: sum.to_string().into(), version, expires };
                (Some(counter.clone()), Some(counter))
            }
        };
        match find(writes, key) {
            Ok(index) => writes[index].1 = written,
            Err(index) if index == writes.len() => writes.push((key, written)),
            Err(index) => writes.insert(index, (key, written)),
        }
        results.push(result);
    }
    Verdict::Committed(results)
}

fn parse_counter(value: &[u8]) -> Option<i64> {
    str::from_utf8(value).ok()?.parse().ok()
}
