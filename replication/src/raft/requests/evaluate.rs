//! Runs a transaction against the current values of its keys. This does no I/O.

use crate::raft::state::commit::Access;
use crate::request::{
    Expectation, RESULT_BYTES_MAX, Step, Transaction, Verdict, Version, VersionedValue,
};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Values by stored key. `None` is an absent or deleted key.
pub(crate) type Inputs = BTreeMap<Bytes, Option<VersionedValue>>;

/// The new values of a transaction, sorted by key. `None` is a deletion.
pub(crate) type Writes<K> = SmallVec<[(K, Option<VersionedValue>); 1]>;

/// Returns the stored keys whose current values [`evaluate`] needs, with repetitions.
pub(crate) fn read_set(transaction: &Transaction) -> impl Iterator<Item = &Bytes> {
    let reads = transaction.steps.iter().filter(|step| step.reads());
    let conditions = transaction.conditions.iter().map(|condition| &condition.key);
    conditions.chain(reads.map(Step::key)).map(|key| key.stored())
}

/// Returns the use of each of [`Transaction::keys`].
pub(crate) fn accesses(transaction: &Transaction) -> impl Iterator<Item = Access> {
    let conditions = transaction.conditions.iter().map(|it| (&it.key, true, false));
    let steps = transaction.steps.iter();
    let all = conditions.chain(steps.map(|it| (it.key(), it.reads(), it.writes())));
    all.map(|(key, reads, writes)| Access { key: key.stored().clone(), reads, writes })
}

#[inline]
pub(crate) fn value_bytes<'a>(
    values: impl IntoIterator<Item = &'a Option<VersionedValue>>,
) -> usize {
    values.into_iter().flatten().map(|it| it.value.len()).sum()
}

pub(crate) fn is_live(value: &VersionedValue, now_ms: u64) -> bool {
    value.expires.is_none_or(|expires| now_ms < expires)
}

/// Returns the verdict of `transaction`. If it commits, the empty `writes` receives its writes,
/// which get `version`.
#[inline]
pub(crate) fn evaluate<'a>(
    transaction: &'a Transaction,
    values: &Inputs,
    now: (Version, u64),
    writes: &mut Writes<&'a Bytes>,
) -> Verdict {
    evaluate_with(transaction, |_, key| key, |key| values.get(key)?.as_ref(), now, writes)
}

/// Like [`evaluate`], for keys in several keyspaces. `name` identifies the key with an index in
/// [`Transaction::keys`], and `read` returns the current value for such a name.
#[inline]
pub(crate) fn evaluate_with<'a, 'v, K: Copy + Ord>(
    transaction: &'a Transaction,
    name: impl Fn(usize, &'a Bytes) -> K,
    read: impl Fn(K) -> Option<&'v VersionedValue>,
    now: (Version, u64),
    writes: &mut Writes<K>,
) -> Verdict {
    let mut verdict = run(transaction, name, read, now, writes);
    let returned = match &verdict {
        Verdict::Committed(values) | Verdict::ConditionFailed { current: values, .. } => {
            &values[..]
        }
        _ => &[],
    };
    if value_bytes(returned) > RESULT_BYTES_MAX {
        verdict = Verdict::ResultTooLarge;
    }
    if !matches!(verdict, Verdict::Committed(_)) {
        writes.clear();
    }
    verdict
}

fn run<'a, 'v, K: Copy + Ord>(
    transaction: &'a Transaction,
    name: impl Fn(usize, &'a Bytes) -> K,
    read: impl Fn(K) -> Option<&'v VersionedValue>,
    (version, now_ms): (Version, u64),
    writes: &mut Writes<K>,
) -> Verdict {
    let find = |writes: &Writes<K>, key: K| writes.binary_search_by(|it| it.0.cmp(&key));
    let get = |writes: &Writes<K>, key: K| {
        let value = find(writes, key).map_or_else(|_| read(key), |index| writes[index].1.as_ref());
        value.filter(|value| is_live(value, now_ms)).cloned()
    };
    let conditions = || transaction.conditions.iter().enumerate();
    let tested = || conditions().map(|(index, it)| get(writes, name(index, it.key.stored())));
    let failed =
        transaction.conditions.iter().zip(tested()).position(|(condition, current)| {
            match (&condition.expectation, current) {
                (Expectation::Range { min, max }, current) => {
                    let count = current.map_or(Some(0), |current| parse_counter(&current.value));
                    count.is_none_or(|count| !(*min..=*max).contains(&count))
                }
                (Expectation::Absent, current) => current.is_some(),
                (_, None) => true,
                (Expectation::Present, Some(_)) => false,
                (Expectation::Version(version), Some(current)) => current.version != *version,
                (Expectation::Value(value), Some(current)) => current.value != *value,
            }
        });
    if let Some(index) = failed {
        return Verdict::ConditionFailed { index: index as u32, current: tested().collect() };
    }
    let mut results = Vec::with_capacity(transaction.steps.len());
    for (index, step) in (0..).zip(&transaction.steps) {
        let key = name(transaction.conditions.len() + index as usize, step.key().stored());
        let (written, result) = match step {
            Step::Get(_) => {
                results.push(get(writes, key));
                continue;
            }
            Step::Put { value, expires, .. } => {
                (Some(VersionedValue { value: value.clone(), version, expires: *expires }), None)
            }
            Step::Replace { value, expires, .. } => {
                let expires = get(writes, key).map_or(*expires, |current| current.expires);
                (Some(VersionedValue { value: value.clone(), version, expires }), None)
            }
            &Step::Touch { expires, .. } => {
                let Some(current) = get(writes, key) else {
                    results.push(None);
                    continue;
                };
                let touched = |value| Some(VersionedValue { value, version, expires });
                (touched(current.value), touched(Bytes::new()))
            }
            Step::Delete(_) => (None, None),
            Step::Input { .. } | Step::Run { .. } => return Verdict::ProgramRefused,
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
