//! Runs a [program](crate::request::program), and checks its effects. This does no I/O.

use super::evaluate::{Writes, is_live};
use crate::request::program::{Effects, Interpreter, Invocation};
use crate::request::{
    RESULT_BYTES_MAX, Step, Transaction, VALUE_BYTES_MAX, Verdict, Version, VersionedValue,
};
use bytes::Bytes;
use smallvec::SmallVec;

/// Returns the effects of a program, or `None` if it is refused. `read` returns the current value
/// of a stored key.
#[inline(never)]
pub(crate) fn interpret<'a>(
    interpreter: Option<Interpreter>,
    transaction: &'a Transaction,
    read: &dyn Fn(&'a Bytes) -> Option<&'a VersionedValue>,
    (version, now_ms): (Version, u64),
) -> Option<Effects> {
    let (program, steps) = transaction.program().filter(|_| transaction.conditions.is_empty())?;
    let (mut inputs, mut writable) = (Vec::with_capacity(steps.len()), SmallVec::<[_; 4]>::new());
    for step in steps {
        let Step::Input { key, reads, writes } = step else { return None };
        let value = if *reads { read(key.stored()) } else { None };
        inputs.push((key, value.filter(|value| is_live(value, now_ms))));
        writable.extend(writes.then(|| key.token()));
    }
    writable.sort_unstable();
    let effects = interpreter?(&Invocation { program, inputs, version, now_ms });
    let is_allowed = |step: &Step| match step {
        Step::Put { value, .. } if value.len() > VALUE_BYTES_MAX => false,
        Step::Put { key, .. } | Step::Delete(key) => writable.binary_search(&key.token()).is_ok(),
        _ => false,
    };
    effects.writes.iter().all(is_allowed).then_some(effects)
}

/// Like [`evaluate`](super::evaluate::evaluate), for the result of [`interpret`].
pub(crate) fn collect<'a, K: Copy + Ord>(
    effects: Option<&'a Effects>,
    name: impl Fn(&'a Bytes) -> K,
    version: Version,
    writes: &mut Writes<K>,
) -> Verdict {
    let Some(effects) = effects else { return Verdict::ProgramRefused };
    if effects.result.len() > RESULT_BYTES_MAX {
        return Verdict::ResultTooLarge;
    }
    let versioned =
        |value: &Bytes, expires| VersionedValue { value: value.clone(), version, expires };
    // In reverse, so that the last write of each key remains.
    writes.extend(effects.writes.iter().rev().map(|step| match step {
        Step::Put { key, value, expires } => (name(key.stored()), Some(versioned(value, *expires))),
        _ => (name(step.key().stored()), None),
    }));
    writes.sort_by_key(|it| it.0);
    writes.dedup_by_key(|it| it.0);
    Verdict::Committed(vec![Some(versioned(&effects.result, None))])
}
