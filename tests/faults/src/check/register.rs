//! Checks that a key behaves as a linearizable register, with porcupine-rs.
//!
//! A write with an unknown outcome returns at the end of time. The search is exponential in the
//! number of such writes, so they are given equivalent forms that end earlier:
//!
//! - A put that no read returned is omitted, because it can always be ordered last.
//! - Any other put ends with the first read that returned it, because values are unique.
//! - A delete matters only if it takes effect just before a read. It becomes a credit, which a
//!   later read can spend to find the register empty.
//!
//! The search is also exponential in the number of concurrent reads. A read is omitted if a read
//! with the same result ran entirely within it, because both can take effect at the same instant.

use super::{Check, Verdict, linearize, reads};
use crate::history::{Action, Id, Operation, Outcome};
use porcupine_rs::Model;

#[derive(Clone, Debug)]
enum Step {
    Read(Option<Id>),
    Write(Option<Id>),
    UnknownDelete,
}

#[derive(Clone)]
struct Register;

impl Model for Register {
    /// The value, and the number of unknown deletes that may still take effect.
    type State = (Option<Id>, usize);
    type Op = Step;
    type Metadata = ();

    fn init() -> Self::State {
        (None, 0)
    }

    fn step(&(current, credit): &Self::State, step: &Step) -> (bool, Self::State) {
        match *step {
            Step::Read(None) if current.is_some() && credit > 0 => (true, (None, credit - 1)),
            Step::Read(value) => (value == current, (current, credit)),
            Step::Write(value) => (true, (value, credit)),
            Step::UnknownDelete => (true, (current, credit + 1)),
        }
    }
}

pub(super) fn check(operations: &[Operation]) -> Verdict {
    // A final read is at `ALL`, which may return siblings.
    let linearizable_reads = || reads(operations).filter(|it| it.1.action == Action::Read);
    if let Some((id, ..)) = linearizable_reads().find(|(.., values)| values.len() > 1) {
        return Verdict::Violated(Check::NotLinearizable, format!("read {id} returned siblings"));
    }
    let contains_equal_read = |outer: &Operation| {
        linearizable_reads().any(|(_, inner, _)| {
            inner.outcome == outer.outcome && outer.start < inner.start && inner.end <= outer.end
        })
    };
    let steps = operations.iter().enumerate().filter_map(|(id, operation)| {
        let Operation { action, ref outcome, start, end, .. } = *operation;
        let (step, end) = match (action, outcome) {
            (_, Outcome::Rejected) | (Action::FinalRead, _) => return None,
            (Action::Read, _) if contains_equal_read(operation) => return None,
            (Action::Read, _) => (Step::Read(operation.values()?.first().copied()), end),
            (Action::Put(_), Outcome::Unknown) => {
                let reads = linearizable_reads().filter(|(.., values)| *values == [id]);
                (Step::Write(Some(id)), reads.map(|(_, read, _)| read.end).min()?)
            }
            (Action::Put(_), _) => (Step::Write(Some(id)), end),
            (Action::Delete(_), Outcome::Unknown) => (Step::UnknownDelete, start),
            (Action::Delete(_), _) => (Step::Write(None), end),
        };
        Some((start, end, step))
    });
    linearize::<Register>(steps.collect())
}
