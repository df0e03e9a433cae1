//! The items of the proposer's queue, and the records that each needs.

use super::evaluation::Use;
use super::tasks::Task;
use crate::raft::io::Call;
use crate::request::{Request, Transaction};
use crate::version::OperationId;
use bytes::Bytes;

#[derive(Debug)]
pub(super) enum Work {
    /// A transaction within this tablet.
    Call(Call),
    /// A step of a transaction across tablets.
    Task(Box<Task>),
}

#[inline]
pub(super) fn transaction(call: &Call) -> &Transaction {
    match &*call.request {
        Request::Transaction(transaction) => transaction,
        _ => unreachable!("only transactions write"),
    }
}

impl Work {
    /// Returns the operation whose receipt it stores.
    #[inline]
    pub(super) fn operation(&self) -> Option<OperationId> {
        match self {
            Work::Call(call) => Some(transaction(call).operation),
            Work::Task(task) => task.operation(),
        }
    }

    /// Returns whether it may be dropped. A task never is, because later work depends on its locks.
    #[inline]
    pub(super) fn is_expired(&self, now_us: u64) -> bool {
        matches!(self, Work::Call(call) if now_us >= call.deadline_us)
    }

    /// See [`Task::retry_us`].
    #[inline]
    pub(super) fn retry_us(&self) -> Option<u64> {
        if let Work::Task(task) = self { task.retry_us() } else { None }
    }

    /// Visits its keys, with repetitions.
    #[inline]
    pub(super) fn for_each_key(&self, mut visit: impl FnMut(&Bytes, Use)) {
        match self {
            Work::Call(call) => {
                let Transaction { conditions, steps, .. } = transaction(call);
                conditions.iter().for_each(|it| visit(it.key.stored(), Use::Read));
                steps.iter().for_each(|step| visit(step.key().stored(), Use::of_step(step)));
            }
            Work::Task(task) => task.for_each_key(&mut visit),
        }
    }

    #[inline]
    pub(super) fn all_keys(&self, holds: impl Fn(&Bytes, Use) -> bool) -> bool {
        let mut all = true;
        self.for_each_key(|key, usage| all &= holds(key, usage));
        all
    }
}
