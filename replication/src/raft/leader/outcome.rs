//! The results that the proposer returns for the steps of transactions across tablets.

use crate::raft::state::commit::{AttemptId, Decision, Peer, Vote};
use crate::request::TransactionResult;
use crate::storage::StoreError;
use crate::version::OperationId;

/// The result of a task. It takes effect once the task's entry is applied.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The attempt and the id of the task, and the vote unless a read has failed.
    Prepared((AttemptId, u64), Option<Vote>),
    Decided(OperationId, Decided),
    Resolved(AttemptId, Option<Peer>),
}

#[derive(Debug)]
pub(super) enum Decided {
    Committed(TransactionResult, Decision),
    /// No other tablet has anything to apply for this attempt.
    Ended(TransactionResult),
    /// Another write with the same operation id is in the log, and not applied yet.
    Duplicate,
    Failed(StoreError),
}
