//! Checks the history of a key against the guarantees in `docs/developing/consistency.md`.

mod register;
mod siblings;
#[cfg(test)]
mod tests;

use crate::history::{Action, Id, Operation, Outcome, Workload};
use porcupine_rs::{CheckResult, Model};
use siblings::Quorum;
use std::time::Duration;

/// The time limit of the search for one key. It usually takes milliseconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A guarantee that a history can violate.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Check {
    /// A read returned a value that was never written, or whose write was reported as not applied.
    Invented,
    /// A read returned the value of one write twice.
    Duplicated,
    /// A read lacks an acknowledged value, and any write that could have replaced it.
    Lost,
    /// A read returned a value that an acknowledged write had replaced or deleted.
    Revived,
    /// A read returned an older state than an earlier read.
    NotMonotonic,
    NotLinearizable,
    /// The transactions have no serial order that respects real time.
    NotSerializable,
    /// A response contradicts its request or itself.
    BadResponse,
    /// The balances of a bank do not add up to its total.
    WrongTotal,
    /// The change stream repeated a change, or reordered the changes of a key.
    ChangeOutOfOrder,
    /// The change stream skipped a change, or reported a gap.
    ChangeMissing,
    /// A consistent point of the change stream divides a transaction, or lacks an earlier write.
    InconsistentPoint,
    /// The replica that was built from the change stream differs from the keyspace.
    ReplicaDiffers,
    /// A secondary index does not converge to its table.
    IndexDiffers,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Verdict {
    Valid,
    Violated(Check, String),
    /// The linearizability checker ran out of time, or the history is incomplete.
    Undecided,
}

/// Checks the operations on one key.
pub(crate) fn check(workload: Workload, operations: &[Operation]) -> Verdict {
    if let Some(description) = find_invented(operations) {
        return Verdict::Violated(Check::Invented, description);
    }
    match workload {
        Workload::Register => register::check(operations),
        Workload::Mixed | Workload::Causal => siblings::check(operations, Quorum::Strict),
        Workload::Sloppy => siblings::check(operations, Quorum::Sloppy),
    }
}

/// Searches for a legal order of the steps. Each has its earliest and its latest time.
pub(crate) fn linearize<M: Model>(steps: Vec<(Duration, Duration, M::Op)>) -> Verdict {
    let nanos = |time: Duration| time.as_nanos().min(1 << 62) as i64;
    let operations = steps.into_iter().map(|(start, end, op)| porcupine_rs::Operation::<M> {
        client_id: None,
        call_time: nanos(start),
        // The return must follow the call, even for an instant.
        return_time: nanos(end) + 1,
        op,
        metadata: None,
    });
    match porcupine_rs::check_operations_timeout(&operations.collect::<Vec<_>>(), TIMEOUT) {
        CheckResult::Ok => Verdict::Valid,
        CheckResult::Unknown => Verdict::Undecided,
        CheckResult::Illegal => Verdict::Violated(
            Check::NotLinearizable,
            "no order of the operations explains the responses".to_owned(),
        ),
    }
}

/// Returns the ID, the operation and the values of each successful read.
fn reads(operations: &[Operation]) -> impl Iterator<Item = (Id, &Operation, &[Id])> {
    operations.iter().enumerate().filter_map(|(id, read)| Some((id, read, read.values()?)))
}

fn find_invented(operations: &[Operation]) -> Option<String> {
    reads(operations).find_map(|(id, read, values)| {
        values.iter().find_map(|&value| {
            let put = operations.get(value).filter(|it| matches!(it.action, Action::Put(_)));
            let problem = match put {
                None => "bytes that no put wrote to this key".to_owned(),
                Some(put) if put.start > read.end => format!("{value} before it was written"),
                Some(put) if put.outcome == Outcome::Rejected => {
                    format!("{value}, whose put was reported as not applied")
                }
                Some(_) => return None,
            };
            Some(format!("read {id} returned {problem}"))
        })
    })
}
