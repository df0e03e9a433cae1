//! Client requests and their responses.
//!
//! Every operation of a client is one [`Request`], and gets exactly one [`Response`]. The server,
//! the simulator and all replication engines use these two types. A new feature adds a variant or
//! a field to them.

mod changes;
pub(crate) mod codec;
mod distributed;
mod feed;
mod level;
#[doc(hidden)]
pub mod program;
mod read;
mod response;
mod transaction;
mod width;
mod write;

pub use changes::{CHANGES_WAIT_MS_MAX, ChangePage, ChangesRequest, KeyChange, LogHint};
pub use distributed::{AbortCause, DistributedTransaction};
pub use feed::{
    BoundsRequest, ChangeHold, FeedChange, FeedPage, FeedRequest, HOLD_MS_MAX, StreamBounds,
};
pub use level::{Level, QuorumMode};
pub use read::{PAGE_BYTES_MAX, Read, ReadTarget};
pub use response::{Contexts, Page, ReadEntry, RequestError, Response, Value, WriteReceipt};
pub use transaction::{
    Condition, Expectation, RESULT_BYTES_MAX, Step, TRANSACTION_BYTES_MAX, Transaction,
    TransactionResult, Verdict, Version, VersionedValue,
};
pub use write::{Entry, VALUE_BYTES_MAX, WRITE_BYTES_MAX, Write};

use crate::base::token::{Tablets, Token};
use crate::storage::Key;
use crate::version::OperationId;

/// Maximum number of entries in a write, or of keys in a read.
pub const ENTRY_COUNT_MAX: usize = 1024;
/// Maximum number of entries in a [`Request::Group`].
pub const GROUP_ENTRY_COUNT_MAX: usize = 16_384;

const DEFAULT_TIMEOUT_MS: u32 = 1000;

/// A client request. One tablet receives it. Any request can return [`Response::Error`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Request {
    /// A point read or one page of a scan. Returns [`Response::Read`].
    Read(Read),
    /// An atomic write within one partition. Returns [`Response::Written`].
    Write(Write),
    /// The first attempts of independent writes to one tablet, which are replicated together. Each
    /// entry is one write, in any partition, with the id that
    /// [`batch_operation`](crate::bulk::batch_operation) gives its index. Returns
    /// [`Response::Written`].
    ///
    /// A group is always strict, and never linearizable. Only a replica of the tablet accepts it.
    /// If it is rejected, its writes must be retried one by one.
    Group(Write),
    /// Conditions, reads and writes within one partition. Returns [`Response::Transaction`].
    Transaction(Transaction),
    /// One poll of a watch, for engines that lack [`Request::Feed`]. The `raft` engine converts it
    /// to one. Returns [`Response::Changes`] or [`Response::Gap`].
    Changes(ChangesRequest),
    /// A transaction across partitions. Returns [`Response::Transaction`].
    Distributed(Box<DistributedTransaction>),
    /// One poll of a watch or a change stream. Returns [`Response::Feed`] or [`Response::Gap`].
    Feed(Box<FeedRequest>),
    /// Returns [`Response::Bounds`].
    Bounds(BoundsRequest),
}

impl Request {
    /// Sets the mode of a read or a write. The other requests are always strict.
    #[must_use]
    pub fn with_mode(mut self, new_mode: QuorumMode) -> Request {
        if let Request::Read(Read { mode, .. }) | Request::Write(Write { mode, .. }) = &mut self {
            *mode = new_mode;
        }
        self
    }

    /// Returns a token of the request's tablet, or `None` if the request has no keys.
    pub fn token(&self) -> Option<Token> {
        match self {
            Request::Read(read) => read.target.token(),
            Request::Write(write) | Request::Group(write) => {
                write.entries.first().map(|entry| entry.key.token())
            }
            Request::Transaction(transaction) => transaction.keys().next().map(Key::token),
            Request::Changes(request) => Some(request.span.first_token()),
            Request::Distributed(it) => it.transaction.keys().next().map(Key::token),
            Request::Feed(request) => Some(request.poll.span.first_token()),
            Request::Bounds(request) => Some(Token(request.token)),
        }
    }

    /// Returns the conditions and steps of either kind of transaction.
    #[inline]
    pub(crate) fn transaction(&self) -> Option<&Transaction> {
        match self {
            Request::Transaction(transaction) => Some(transaction),
            Request::Distributed(it) => Some(&it.transaction),
            _ => None,
        }
    }

    /// Returns the content of a [`Request::Feed`].
    #[inline]
    pub(crate) fn feed(&self) -> Option<&FeedRequest> {
        if let Request::Feed(request) = self { Some(request) } else { None }
    }

    /// Returns the operation id if the request can change data, and otherwise `None`.
    pub fn write_operation(&self) -> Option<OperationId> {
        match self {
            Request::Write(write) | Request::Group(write) => Some(write.operation),
            _ => self.transaction().filter(|it| it.has_writes()).map(|it| it.operation),
        }
    }

    /// Returns whether the request can change data.
    pub fn has_writes(&self) -> bool {
        self.write_operation().is_some()
    }

    /// Returns whether the request needs a total order of its tablet's writes.
    pub(crate) fn needs_versions(&self) -> bool {
        match self {
            Request::Read(read) => read.session.is_some(),
            Request::Write(_) | Request::Group(_) => false,
            _ => true,
        }
    }

    pub(crate) fn timeout_ms_mut(&mut self) -> &mut u32 {
        match self {
            Request::Read(read) => &mut read.timeout_ms,
            Request::Write(write) | Request::Group(write) => &mut write.timeout_ms,
            Request::Transaction(transaction) => &mut transaction.timeout_ms,
            Request::Changes(request) => &mut request.timeout_ms,
            Request::Distributed(it) => &mut it.transaction.timeout_ms,
            Request::Feed(request) => &mut request.poll.timeout_ms,
            Request::Bounds(request) => &mut request.timeout_ms,
        }
    }

    /// Checks that the request is well-formed and within the size limits, for a keyspace with these
    /// `tablets`. A node calls this before it passes the request to an engine.
    ///
    /// # Errors
    /// [`RequestError::Invalid`], which names the violated limit.
    pub fn check(&self, tablets: Tablets) -> Result<(), RequestError> {
        match self {
            Request::Read(read) => read.check(),
            Request::Write(write) => write.check(),
            Request::Group(write) => write.check_group(tablets),
            Request::Transaction(it) => it.check().map_err(RequestError::invalid),
            Request::Distributed(it) => it.check().map_err(RequestError::invalid),
            Request::Bounds(BoundsRequest { hold: Some(it), .. }) if it.ttl_ms > HOLD_MS_MAX => {
                let detail = format!("the hold lasts {} ms; the limit is {HOLD_MS_MAX}", it.ttl_ms);
                Err(RequestError::invalid(detail))
            }
            Request::Bounds(it) if it.token > it.last_token => {
                Err(RequestError::invalid("the token range of the request is empty"))
            }
            Request::Changes(_) | Request::Feed(_) | Request::Bounds(_) => Ok(()),
        }
    }
}

impl From<Read> for Request {
    fn from(read: Read) -> Request {
        Request::Read(read)
    }
}

impl From<Write> for Request {
    fn from(write: Write) -> Request {
        Request::Write(write)
    }
}

impl From<Transaction> for Request {
    fn from(transaction: Transaction) -> Request {
        Request::Transaction(transaction)
    }
}

impl From<DistributedTransaction> for Request {
    fn from(request: DistributedTransaction) -> Request {
        Request::Distributed(Box::new(request))
    }
}

impl From<FeedRequest> for Request {
    fn from(request: FeedRequest) -> Request {
        Request::Feed(Box::new(request))
    }
}

impl From<BoundsRequest> for Request {
    fn from(request: BoundsRequest) -> Request {
        Request::Bounds(request)
    }
}

impl From<ChangesRequest> for Request {
    fn from(request: ChangesRequest) -> Request {
        Request::Changes(request)
    }
}
