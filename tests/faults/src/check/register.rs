//! Checks that a key behaves as a linearizable register, with porcupine-rs.

use super::{Check, Verdict, reads};
use crate::history::{Action, Id, Operation, Outcome};
use porcupine_rs::{CheckResult, Model};
use std::collections::BTreeSet;
use std::time::Duration;

/// The time limit of the search for one key. It usually takes milliseconds.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
enum Step {
    Read(Option<Id>),
    Write(Option<Id>),
}

#[derive(Clone)]
struct Register;

impl Model for Register {
    type State = Option<Id>;
    type Op = Step;
    type Metadata = ();

    fn init() -> Option<Id> {
        None
    }

    fn step(state: &Option<Id>, step: &Step) -> (bool, Option<Id>) {
        match *step {
            Step::Read(value) => (value == *state, *state),
            Step::Write(value) => (true, value),
        }
    }
}

pub(super) fn check(operations: &[Operation]) -> Verdict {
    // A final read is at `ALL`, which may return siblings.
    let linearizable_reads = || reads(operations).filter(|it| it.1.action == Action::Read);
    if let Some((id, ..)) = linearizable_reads().find(|(.., values)| values.len() > 1) {
        return Verdict::Violated(Check::NotLinearizable, format!("read {id} returned siblings"));
    }
    let seen: BTreeSet<Id> = linearizable_reads().flat_map(|it| it.2).copied().collect();
    let steps = operations.iter().enumerate().filter_map(|(id, operation)| {
        let step = match (operation.action, &operation.outcome) {
            (_, Outcome::Rejected) | (Action::FinalRead, _) => return None,
            (Action::Read, _) => Step::Read(operation.values()?.first().copied()),
            // Such a put can always be ordered last, so omitting it only shortens the search.
            (Action::Put(_), Outcome::Unknown) if !seen.contains(&id) => return None,
            (Action::Put(_), _) => Step::Write(Some(id)),
            (Action::Delete(_), _) => Step::Write(None),
        };
        Some(porcupine_rs::Operation::<Register> {
            client_id: None,
            call_time: operation.start.as_nanos() as i64,
            return_time: match operation.outcome {
                Outcome::Unknown => i64::MAX,
                _ => operation.end.as_nanos() as i64,
            },
            op: step,
            metadata: None,
        })
    });
    match porcupine_rs::check_operations_timeout(&steps.collect::<Vec<_>>(), TIMEOUT) {
        CheckResult::Ok => Verdict::Valid,
        CheckResult::Unknown => Verdict::Undecided,
        CheckResult::Illegal => Verdict::Violated(
            Check::NotLinearizable,
            "no order of the operations explains the reads".to_owned(),
        ),
    }
}
