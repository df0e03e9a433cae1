//! Reads, scans and programs on one keyspace.

use crate::base::codec::decode;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::host::{Host, Keyspace};
use crate::program::Failure;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::base::token::Tablets;
use treering_replication::request::{
    AbortCause, DistributedTransaction, Level, Page, Read, ReadTarget, Request, RequestError,
    Response, Step, Transaction, Verdict, Version, VersionedValue,
};
use treering_replication::storage::{Key, PageLimits, Span};
use treering_replication::version::OperationId;

const TIMEOUT_MS: u32 = 5000;
/// How long an eventually consistent read waits for the leader, before any replica serves it.
const LEADER_TIMEOUT_MS: u32 = 500;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Consistency {
    Strong,
    /// Like `Strong`, unless the tablet has no leader.
    Eventual,
    /// Any replica serves the read.
    Replica,
}

/// How a transaction has ended, if it has a verdict.
pub(crate) enum Ended<T> {
    Committed(T),
    /// It has written nothing, and never will with its operation id.
    Aborted(Error),
}

impl<T> Ended<T> {
    pub(crate) fn committed(self) -> Result<T> {
        match self {
            Ended::Committed(result) => Ok(result),
            Ended::Aborted(error) => Err(error),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Records {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) keyspace: KeyspaceId,
    tablet_count: Arc<AtomicU32>,
}

/// Returns the limits of a forward page. It is short, so that the node reads it like a point.
pub(crate) fn page_limits(count_max: usize, bytes_max: usize) -> PageLimits {
    let mut limits = PageLimits::bytes(bytes_max);
    limits.count_max = count_max.clamp(1, PageLimits::SHORT_COUNT_MAX as usize) as u32;
    limits
}

fn error_of(response: Response) -> Error {
    match response {
        Response::Error(error) => error.into(),
        _ => Error::new(ErrorKind::Internal, "The response does not match the request"),
    }
}

fn abort_error(verdict: &Verdict) -> Error {
    let (kind, message) = match verdict {
        Verdict::Aborted(AbortCause::NoSpace) => return RequestError::NoSpace.into(),
        // SDKs take a conflict as final, but an earlier try of the request may have committed.
        Verdict::Aborted(AbortCause::Conflict) => {
            (ErrorKind::Throttling, "Transaction is ongoing for the item")
        }
        Verdict::Aborted(_) => (ErrorKind::Unavailable, "A tablet did not respond in time"),
        Verdict::ResultTooLarge => {
            return Error::too_large("The items of the transaction are too large");
        }
        _ => (ErrorKind::Internal, "The leader has refused the write; was it built with this API?"),
    };
    Error::new(kind, message)
}

impl Records {
    pub(super) fn new(host: Arc<dyn Host>, Keyspace { id, tablets }: Keyspace) -> Records {
        Records { host, keyspace: id, tablet_count: Arc::new(tablets.count().into()) }
    }

    /// Returns the tablets as this node last saw them. They may have split since.
    pub(crate) fn tablets(&self) -> Tablets {
        Tablets::new(self.tablet_count.load(Ordering::Relaxed))
            .expect("only valid counts are stored")
    }

    pub(super) fn observe_tablets(&self, tablets: Tablets) {
        // Every request calls this, so it must not write to shared memory.
        if tablets > self.tablets() {
            self.tablet_count.fetch_max(tablets.count(), Ordering::Relaxed);
        }
    }

    async fn read(&self, target: ReadTarget, consistency: Consistency) -> Result<Page> {
        let submit = |target, level, timeout_ms| {
            let mut read = Read::new(target, level);
            read.timeout_ms = timeout_ms;
            self.host.submit(self.keyspace, read.into())
        };
        if consistency == Consistency::Eventual {
            match submit(target.clone(), Level::Linearizable, LEADER_TIMEOUT_MS).await {
                Response::Read(page) => return Ok(page),
                Response::Error(
                    RequestError::TimedOut { .. } | RequestError::Unavailable { .. },
                ) => {}
                response => return Err(error_of(response)),
            }
        }
        let level =
            if consistency == Consistency::Strong { Level::Linearizable } else { Level::ONE };
        match submit(target, level, TIMEOUT_MS).await {
            Response::Read(page) => Ok(page),
            response => Err(error_of(response)),
        }
    }

    /// Reads distinct keys of one tablet at one moment.
    pub(crate) async fn get_all(
        &self,
        keys: Vec<Key>,
        consistency: Consistency,
    ) -> Result<impl Iterator<Item = Option<VersionedValue>> + use<>> {
        let page = self.read(ReadTarget::Keys(keys.into()), consistency).await?;
        Ok(page.entries.into_iter().map(|mut entry| {
            let it = entry.values.pop()?;
            let version = Version::from_timestamp(it.time);
            Some(VersionedValue { value: it.value, version, expires: it.expires })
        }))
    }

    pub(crate) async fn get<const N: usize>(
        &self,
        keys: [Key; N],
        consistency: Consistency,
    ) -> Result<[Option<VersionedValue>; N]> {
        let mut values = self.get_all(keys.into(), consistency).await?;
        Ok(std::array::from_fn(|_| values.next().flatten()))
    }

    /// Returns one page of a span, which may be empty, and the rest of the span.
    pub(crate) async fn scan(
        &self,
        span: &Span,
        limits: PageLimits,
        consistency: Consistency,
    ) -> Result<(Vec<(Key, Bytes)>, Option<Span>)> {
        if span.end.as_ref().is_some_and(|end| *end <= span.start) {
            return Ok((Vec::new(), None));
        }
        let page = self.read(ReadTarget::Span { span: span.clone(), limits }, consistency).await?;
        let rest = page.next.map(|next| match limits.is_reverse {
            true => Span { start: span.start.clone(), end: Some(next) },
            false => Span { start: next, end: span.end.clone() },
        });
        let entries = page.entries.into_iter();
        Ok((entries.filter_map(|mut it| Some((it.key, it.values.pop()?.value))).collect(), rest))
    }

    /// Runs steps in any partitions. After an error, they may or may not take effect.
    pub(crate) async fn transact(
        &self,
        operation: OperationId,
        steps: Vec<Step>,
    ) -> Result<Ended<Vec<Option<VersionedValue>>>> {
        let mut transaction = Transaction::new(Vec::new(), steps);
        (transaction.operation, transaction.timeout_ms) = (operation, TIMEOUT_MS);
        let request: Request = match transaction.is_in_one_partition() {
            true => transaction.into(),
            false => DistributedTransaction::within(self.keyspace, transaction).into(),
        };
        match self.host.submit(self.keyspace, request).await {
            Response::Transaction(result) => Ok(match result.verdict {
                Verdict::Committed(values) => Ended::Committed(values),
                verdict => Ended::Aborted(abort_error(&verdict)),
            }),
            response => Err(error_of(response)),
        }
    }

    /// Runs the steps of a program whose result has the type `T`.
    pub(crate) async fn run<T: DeserializeOwned>(
        &self,
        operation: OperationId,
        steps: Vec<Step>,
    ) -> Result<Ended<Result<T, Failure>>> {
        Ok(match self.transact(operation, steps).await? {
            Ended::Committed(mut values) => {
                let result = values.pop().flatten().ok_or_else(Error::malformed_record)?;
                Ended::Committed(decode(&result.value)?)
            }
            Ended::Aborted(error) => Ended::Aborted(error),
        })
    }
}
