//! The Rust client for Treering, a distributed key-value database.
//!
//! Connect a [`Client`] to a cluster, then read and write through a [`Keyspace`]. The client
//! requires a Tokio runtime with timers and I/O enabled.
//!
//! ```no_run
//! # async fn run() -> Result<(), treering_client::Error> {
//! use treering_client::{Client, Level};
//!
//! let client = Client::connect(["127.0.0.1:4200"]).await?;
//! let trees = client.keyspace("default");
//! trees.put("oak", "600 years").await?;
//! let oak = trees.get("oak").await?;
//! assert_eq!(oak.value(), Some(&b"600 years"[..]));
//!
//! // Replaces only the values that were read. A concurrent write is kept as a sibling.
//! trees.replace("oak", &oak, "700 years").await?;
//!
//! let one_replica = trees.at(Level::One);
//! one_replica.delete("oak").await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Data model
//!
//! An entry is identified by a partition key, which determines its replicas, and an optional sort
//! key, which orders the entries of a partition. [`Keyspace::get`], [`Keyspace::put`] and
//! [`Keyspace::delete`] use an empty sort key. Use [`Keyspace::get_sorted`], [`Keyspace::write`]
//! and [`Keyspace::scan`] for partitions with several entries. [`Keyspace::scan_pages`],
//! [`Keyspace::write_batch`] and [`Keyspace::delete_range`] handle many entries at once.
//!
//! Unless the keyspace uses last-writer-wins, concurrent writes to an entry are all kept, as
//! *siblings*. [`Entry::values`] returns them, and [`Keyspace::replace`] replaces them with a
//! merged value.
//!
//! # Consistency and durability
//!
//! By default, operations use [`Level::Quorum`], and replicas sync a write to disk before they
//! acknowledge it. See [`Keyspace::at`] and [`Keyspace::unsynced`].
//!
//! # Transactions and watches
//!
//! A keyspace with the `raft` engine has versions instead of siblings, and its reads are
//! linearizable. It also serves [`Keyspace::put_if`], [`Keyspace::delete_if`],
//! [`Keyspace::increment`], [`Keyspace::transact`], [`Keyspace::lock`] and [`Keyspace::watch`]. For
//! reads from any replica, see [`Keyspace::session`].
//!
//! # Routing and retries
//!
//! The client caches the routing table of each keyspace and sends each request directly to a
//! replica of its key. It retries a failed operation on other nodes until [`Options::timeout`]
//! expires. Each write carries an operation ID, which the cluster uses to deduplicate these
//! retries. A slow read is *hedged*: it is also sent to a second node, and the first successful
//! response wins.
//!
//! While it is in use, the client checks the health of the replicas in the background. It avoids a
//! node that is impaired or does not respond until the node recovers, unless it has no alternative.
//!
//! In a keyspace with the `local` engine, each node has its own entries. The client then uses the
//! first reachable node of those passed to [`Client::connect`]. It does not hedge reads, or retry a
//! write whose outcome is unknown.
//!
//! A write that returns an error may still have been applied. See [`Error`](enum@Error).
//!
//! # Sharing a client
//!
//! Share one client among all tasks; clones are cheap and use the same connections. Operations are
//! multiplexed over a few long-lived gRPC streams per node, and cost the server less when many are
//! in flight on the same stream.

mod attempt_error;
mod attempts;
mod bulk;
mod call;
mod changes;
mod clock;
mod conflicts;
mod dial;
mod failover;
mod health;
mod inner;
mod lock;
mod nodes;
mod pages;
mod pipe;
mod route;
mod scan;
mod session;
mod single_flight;
mod transaction;
#[doc(hidden)]
pub mod unstable;
mod watch;
#[doc(hidden)]
pub mod wire;

/// The generated messages and gRPC client stubs of the `treering.v1` package.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated from the .proto files")]
pub mod proto {
    include!("../generated/treering.v1.rs");
}

pub use crate::changes::{ChangePage, ChangePages, ChangeStream, StreamChange};
pub use crate::dial::{DialError, Dialer};
pub use crate::lock::Lock;
pub use crate::proto::scan_response::Entry as ScannedEntry;
pub use crate::proto::watch_response::Change;
pub use crate::proto::{ErrorReason, Level, Mutation, Value};
pub use crate::scan::{Scan, ScanPage, ScanPages, SortRange};
pub use crate::transaction::{Committed, Expected, Transaction};
pub use crate::watch::{Changes, Watch};

use crate::proto::{
    DeleteRequest, GetRequest, GetResponse, PutRequest, ReadOptions, WriteOptions, WriteRequest,
    WriteResponse,
};
use crate::session::Session;
use crate::wire::{Operation, Outcome};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// Options for [`Client::connect_with`]. Start from [`Options::default`] and set the fields you
/// need.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The TLS configuration, including the client certificate. The default is plaintext.
    pub dialer: Dialer,
    /// The access token, if the cluster requires one.
    pub token: Option<String>,
    /// The time limit of an operation, including its retries. For a scan, range delete or watch, it
    /// applies to each page on each node that responds to a health check. The default is 5 s.
    pub timeout: Duration,
    /// The delay after which a pending read is also sent to a second node. At most about 10% of
    /// reads are hedged. The default is 30 ms.
    pub hedge: Duration,
    /// The number of streams to each node. One stream carries a few hundred thousand operations per
    /// second, and the server spreads the streams over its cores. The default is 2.
    pub streams: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            dialer: Dialer::default(),
            token: None,
            timeout: Duration::from_secs(5),
            hedge: Duration::from_millis(30),
            streams: 2,
        }
    }
}

/// The error of an operation, returned after the client has stopped retrying.
///
/// A write may have been applied despite [`Error::Unreachable`], or [`Error::Refused`] with the
/// reason [`ErrorReason::UnknownOutcome`] or [`ErrorReason::Forgotten`] (the retry was too old to
/// be deduplicated). Read the key to find out.
///
/// Calling the method again is a new write, which is not deduplicated against the first.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node returned an error that is not retryable, or the timeout expired after a retryable
    /// one.
    #[error("{message}")]
    Refused {
        /// The machine-readable cause. [`ErrorReason::UnknownOutcome`] is not a rejection: the
        /// write may or may not have been applied.
        reason: ErrorReason,
        /// A description for people. Programs should match on `reason`.
        message: String,
    },
    /// The request exceeds the gRPC message size limit and was not sent. Split it into several.
    #[error(
        "the request has {bytes} bytes, and the limit is {bytes_max}; split it into smaller \
         requests"
    )]
    TooLarge {
        /// The encoded size of the request.
        bytes: usize,
        /// The maximum encoded size.
        bytes_max: usize,
    },
    /// No node responded before the timeout. A write may or may not have been applied. The string
    /// describes the last failed attempt.
    #[error("no node responded in time: {0}")]
    Unreachable(String),
    /// A condition of a transaction or conditional write does not hold. Nothing was written.
    #[error("the condition at index {index} does not hold")]
    #[non_exhaustive]
    ConditionFailed {
        /// The index of the first such condition.
        index: usize,
        /// The current value of each condition's entry, or `None` if it has none.
        current: Vec<Option<Value>>,
        /// The version of the tablet at the time of the test, for [`Watch::after`]. It is 0 for a
        /// transaction across partitions.
        tablet_version: u64,
    },
    /// An increment found a value that is not a counter. Nothing was written.
    #[error("the value to increment is not a signed 64-bit decimal integer (step {step})")]
    NotACounter {
        /// The index of the step.
        step: usize,
    },
    /// An increment would overflow. Nothing was written.
    #[error("the increment would overflow a signed 64-bit integer (step {step})")]
    Overflow {
        /// The index of the step.
        step: usize,
    },
    /// The changes that a watch needs are no longer retained.
    #[error(
        "the changes up to version {oldest_version} are no longer retained; read the current \
         state and watch from its tablet version"
    )]
    WatchGap {
        /// The smallest version after which all changes are available.
        oldest_version: u64,
    },
    /// A change stream cannot continue without omitting changes. Start again from a scan.
    #[error("{message}")]
    #[non_exhaustive]
    ChangesGap {
        /// A description for people.
        message: String,
    },
    /// Other transactions kept the entries of a transaction across partitions locked during all of
    /// its attempts. Nothing was written.
    #[error(
        "the transaction conflicted with others until its timeout, and wrote nothing; retry it"
    )]
    Conflict,
}

/// A connection to a cluster. Clones share their streams and routing tables.
#[derive(Clone)]
pub struct Client(Arc<inner::Inner>);

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Connects to a cluster with the default [`Options`].
    ///
    /// `nodes` holds the client addresses (`HOST:PORT`) of one or more nodes. They are tried in
    /// order, and the client discovers the other nodes from the first that responds.
    ///
    /// # Errors
    /// Returns [`Error::Unreachable`] if no node responds, and [`Error::Refused`] if the cluster
    /// requires an access token.
    pub async fn connect(
        nodes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Client, Error> {
        Client::connect_with(nodes, Options::default()).await
    }

    /// Connects to a cluster like [`Client::connect`], with the given options.
    ///
    /// # Errors
    /// Returns [`Error::Unreachable`] if no node responds, and [`Error::Refused`] if the cluster
    /// requires an access token and `options` has none. An invalid token is not detected here:
    /// operations then fail with [`ErrorReason::NotAllowed`].
    pub async fn connect_with(
        nodes: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
    ) -> Result<Client, Error> {
        let nodes = nodes.into_iter().map(Into::into).collect();
        Ok(Client(Arc::new(inner::Inner::connect(nodes, options).await?)))
    }

    /// Returns a handle to a keyspace, with level `QUORUM` and synced writes.
    ///
    /// This sends no request. If the keyspace does not exist, operations fail with
    /// [`ErrorReason::NoSuchKeyspace`].
    pub fn keyspace(&self, name: &str) -> Keyspace {
        Keyspace {
            client: self.clone(),
            name: name.into(),
            level: Level::Quorum,
            is_sloppy: None,
            is_synced: true,
            session: None,
        }
    }
}

/// A handle to a keyspace, with the consistency level and durability mode for its operations. It is
/// cheap to clone.
#[derive(Clone, Debug)]
pub struct Keyspace {
    client: Client,
    name: Arc<str>,
    level: Level,
    /// `None` for the default of the keyspace.
    is_sloppy: Option<bool>,
    is_synced: bool,
    session: Option<Arc<Session>>,
}

/// The result of a read: the values of an entry, and their causal context.
#[derive(Clone, Debug, Default)]
pub struct Entry(GetResponse);

impl Entry {
    /// Returns the newest value, or `None` if the entry was deleted, has expired or was never
    /// written. Use [`Entry::values`] to detect siblings.
    pub fn value(&self) -> Option<&[u8]> {
        self.0.values.first().map(|value| &value.value[..])
    }

    /// Returns all values, newest first. There are several (siblings) after concurrent writes.
    pub fn values(&self) -> &[Value] {
        &self.0.values
    }

    /// Returns the version of the value, for [`Expected::Version`]. It is `None` if the entry has
    /// no value, or the keyspace does not use the raft engine.
    pub fn version(&self) -> Option<u64> {
        self.0.values.first().map(|value| value.version).filter(|version| *version != 0)
    }

    /// Returns the version of the entry's tablet that the read has seen, for [`Watch::after`] and
    /// [`Keyspace::observe`]. It is 0 unless the keyspace uses the raft engine.
    pub fn tablet_version(&self) -> u64 {
        self.0.tablet_version
    }

    /// Returns the number of substitutes that responded in place of replicas. If it is not 0, the
    /// entry may lack acknowledged writes.
    pub fn substitutes(&self) -> u32 {
        self.0.substitutes
    }

    /// Returns the opaque causal context, which identifies the values that were read. A write that
    /// carries it replaces exactly those values; see [`Keyspace::replace`] and [`Mutation`].
    pub fn context(&self) -> &Bytes {
        &self.0.context
    }
}

/// The acknowledgement of a write: how many replicas have it, and how many have synced it to disk.
pub type Receipt = WriteResponse;

impl Keyspace {
    /// Returns a handle that uses the given consistency level. The default is [`Level::Quorum`].
    pub fn at(&self, level: Level) -> Keyspace {
        Keyspace { level, ..self.clone() }
    }

    /// Returns a handle whose writes the replicas acknowledge without syncing them to disk. Such a
    /// write survives a process crash, but can be lost in a power failure.
    pub fn unsynced(&self) -> Keyspace {
        Keyspace { is_synced: false, ..self.clone() }
    }

    /// Returns a handle that uses sloppy quorums, or strict ones if `is_sloppy` is false. The
    /// default is that of the keyspace.
    ///
    /// With a sloppy quorum, other nodes substitute for unavailable replicas. Requests then succeed
    /// during more failures, but a read can miss acknowledged writes.
    pub fn sloppy(&self, is_sloppy: bool) -> Keyspace {
        Keyspace { is_sloppy: Some(is_sloppy), ..self.clone() }
    }

    /// Reads the entry of `key` that has an empty sort key. A missing entry is not an error: the
    /// result has no values.
    ///
    /// # Errors
    /// Fails on an error that is not retryable, or when the timeout expires.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Entry, Error> {
        let mut get = self.get_operation(key.into(), Bytes::new());
        into_entry(self.call(&mut get).await)
    }

    /// Reads the entry with partition key `key` and sort key `sort`.
    ///
    /// # Errors
    /// See [`Keyspace::get`].
    pub async fn get_sorted(
        &self,
        key: impl Into<Bytes>,
        sort: impl Into<Bytes>,
    ) -> Result<Entry, Error> {
        let mut get = self.get_operation(key.into(), sort.into());
        into_entry(self.call(&mut get).await)
    }

    /// Writes a value, replacing the current values of `key`.
    ///
    /// # Errors
    /// Fails on an error that is not retryable, or when the timeout expires. The write may have
    /// been applied nevertheless; see [`Error`](enum@Error).
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Receipt, Error> {
        let mut put = self.write_operation(key.into(), Some(value.into()), None);
        into_receipt(self.call(&mut put).await)
    }

    /// Writes a value that replaces the values in `read`, an earlier result of [`Keyspace::get`]
    /// for the same key. The new value does not expire; see [`Keyspace::replace_keeping_ttl`].
    ///
    /// This is not a compare-and-set. Values written since that read do not make it fail; they are
    /// kept as siblings, unless the keyspace uses last-writer-wins. See [`Keyspace::put_if`].
    ///
    /// # Errors
    /// See [`Keyspace::put`].
    pub async fn replace(
        &self,
        key: impl Into<Bytes>,
        read: &Entry,
        value: impl Into<Bytes>,
    ) -> Result<Receipt, Error> {
        let context = Some(read.0.context.clone());
        let mut put = self.write_operation(key.into(), Some(value.into()), context);
        into_receipt(self.call(&mut put).await)
    }

    /// Like [`Keyspace::replace`], but the new value expires when the newest value in `read` does.
    /// In a raft keyspace, use [`Transaction::put_keeping_ttl`]. Nodes of version 0.1.0 ignore the
    /// expiry time.
    ///
    /// # Errors
    /// See [`Keyspace::put`].
    pub async fn replace_keeping_ttl(
        &self,
        key: impl Into<Bytes>,
        read: &Entry,
        value: impl Into<Bytes>,
    ) -> Result<Receipt, Error> {
        let (value, context) = (Some(value.into()), Some(read.0.context.clone()));
        let write = WriteRequest {
            keyspace: self.name.to_string(),
            key: key.into(),
            mutations: vec![Mutation { value, context, ..Mutation::default() }],
            options: self.write_options(),
            expires_ms: Vec::from_iter(read.values().first().map(|value| value.expires_ms)),
        };
        into_receipt(self.call(&mut Operation::Write(write)).await)
    }

    /// Deletes the entry of `key` that has an empty sort key. Other entries of the partition
    /// remain; see [`Keyspace::delete_range`].
    ///
    /// # Errors
    /// See [`Keyspace::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Receipt, Error> {
        let mut delete = self.write_operation(key.into(), None, None);
        into_receipt(self.call(&mut delete).await)
    }

    /// Atomically applies up to 1,024 puts and deletes to the partition `key`. Each [`Mutation`]
    /// has its own sort key, and optionally a causal context and a TTL.
    ///
    /// # Errors
    /// See [`Keyspace::put`].
    pub async fn write(
        &self,
        key: impl Into<Bytes>,
        mutations: Vec<Mutation>,
    ) -> Result<Receipt, Error> {
        let (key, keyspace) = (key.into(), self.name.to_string());
        let write = WriteRequest {
            keyspace,
            key,
            mutations,
            options: self.write_options(),
            expires_ms: Vec::new(),
        };
        into_receipt(self.call(&mut Operation::Write(write)).await)
    }

    fn get_operation(&self, key: Bytes, sort: Bytes) -> Operation {
        let (keyspace, options) = (String::from(&*self.name), self.read_options());
        Operation::Get(GetRequest { keyspace, key, sort, options })
    }

    /// Returns a put, or a delete if `value` is `None`.
    fn write_operation(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        context: Option<Bytes>,
    ) -> Operation {
        let (keyspace, options) = (String::from(&*self.name), self.write_options());
        let (sort, ttl_ms) = (Bytes::new(), 0);
        match value {
            Some(value) => {
                Operation::Put(PutRequest { keyspace, key, sort, value, context, ttl_ms, options })
            }
            None => Operation::Delete(DeleteRequest { keyspace, key, sort, context, options }),
        }
    }

    fn call(&self, operation: &mut Operation) -> impl Future<Output = Result<Outcome, Error>> {
        self.client.0.call(self, operation, self.client.0.options.timeout)
    }

    fn write_options(&self) -> Option<WriteOptions> {
        let (level, unsynced) = (self.level as i32, !self.is_synced);
        let (sloppy, strict) = (self.is_sloppy == Some(true), self.is_sloppy == Some(false));
        Some(WriteOptions { level, unsynced, sloppy, strict, ..WriteOptions::default() })
    }

    fn read_options(&self) -> Option<ReadOptions> {
        let (sloppy, strict) = (self.is_sloppy == Some(true), self.is_sloppy == Some(false));
        Some(ReadOptions { level: self.level as i32, sloppy, strict, ..ReadOptions::default() })
    }
}

fn into_entry(result: Result<Outcome, Error>) -> Result<Entry, Error> {
    match result? {
        Outcome::Found(response) => Ok(Entry(response)),
        other => Err(unexpected_response(&other)),
    }
}

fn into_receipt(result: Result<Outcome, Error>) -> Result<Receipt, Error> {
    match result? {
        Outcome::Written(receipt) => Ok(receipt),
        other => Err(unexpected_response(&other)),
    }
}

fn unexpected_response(outcome: &Outcome) -> Error {
    let reason = ErrorReason::Unspecified;
    Error::Refused {
        reason,
        message: format!("the response does not match the type of the request: {outcome:?}"),
    }
}
