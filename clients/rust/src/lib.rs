//! Floor 3: the client for Rust programs.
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
//! // Replaces what was read, and nothing that somebody else has written since.
//! trees.replace("oak", &oak, "700 years").await?;
//!
//! let quickly = trees.at(Level::One);
//! quickly.delete("oak").await?;
//! # Ok(())
//! # }
//! ```
//!
//! All operations go over a few long streams (`Pipe`), which costs the server the less the more of them travel together, so many tasks should share one client; clones are the same client. It knows where
//! keys live and asks a node that has them. What failed is tried again, on other nodes, until the time is up: a write bears an operation id, so that it is made once however often it was tried. A read that takes
//! long is asked for a second time elsewhere, and the first answer counts.

mod call;
mod clock;
mod dial;
mod nodes;
mod once;
mod pipe;
mod route;
#[doc(hidden)]
pub mod wire;

/// The generated messages and gRPC client stubs of the `treering.v1` package.
#[allow(missing_docs, unreachable_pub, clippy::all, reason = "generated from the .proto files")]
pub mod proto {
    tonic::include_proto!("treering.v1");
}

pub use crate::proto::scan_response::Entry as ScannedEntry;
pub use crate::proto::{ErrorReason, Level, Mutation, Value};
pub use crate::dial::{DialError, Dialer};

use crate::proto::pipe_request::Operation;
use crate::proto::pipe_response::Outcome;
use crate::proto::{
    DeleteRequest, GetRequest, GetResponse, PutRequest, ReadOptions, ScanRequest, WriteOptions,
    WriteRequest, WriteResponse,
};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// What a client may be told apart from the addresses.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// How it reaches the nodes: TLS, and its own certificate.
    pub dialer: Dialer,
    /// Its token, where the nodes want one.
    pub token: Option<String>,
    /// How long an operation may take, with everything that is tried. Default 5 s.
    pub timeout: Duration,
    /// After so long without an answer a read is asked for elsewhere, too. Default 30 ms.
    pub hedge: Duration,
    /// Streams to each node. One carries a few hundred thousand operations a second; the server spreads them over its cores. Default 2.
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

/// Why an operation ended without what was wanted.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node has said so, and trying again does not help, or the time is up.
    #[error("{message}")]
    Refused {
        /// Why, for programs. With [`ErrorReason::UnknownOutcome`] a write may or may not have been made.
        reason: ErrorReason,
        /// Why, for people.
        message: String,
    },
    /// It takes more bytes than a message may have, and was not sent: make several of it.
    #[error("the request takes {bytes} bytes; at most {bytes_max} are possible")]
    TooLarge {
        /// So many.
        bytes: usize,
        /// So many are possible.
        bytes_max: usize,
    },
    /// No node could be reached in time; if it was a write, it may or may not have been made.
    #[error("no node answered in time: {0}")]
    Unreachable(String),
}

/// A connection to a cluster.
#[derive(Clone)]
pub struct Client(Arc<call::Inner>);

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Connects to a cluster of which these are some nodes.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if none of them answers.
    pub async fn connect(
        nodes: impl IntoIterator<Item = impl Into<String>>,
    ) -> Result<Client, Error> {
        Client::connect_with(nodes, Options::default()).await
    }

    /// Connects in a way of one's own.
    ///
    /// # Errors
    /// As [`Client::connect`]; [`Error::Refused`] if the token is not known.
    pub async fn connect_with(
        nodes: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
    ) -> Result<Client, Error> {
        let nodes = nodes.into_iter().map(Into::into).collect();
        Ok(Client(Arc::new(call::Inner::connect(nodes, options).await?)))
    }

    /// A keyspace of the cluster. Nothing is asked for yet.
    pub fn keyspace(&self, name: &str) -> Keyspace {
        Keyspace { client: self.clone(), name: name.into(), level: Level::Quorum, is_synced: true }
    }
}

/// A keyspace, and how it is written to and read.
#[derive(Clone, Debug)]
pub struct Keyspace {
    client: Client,
    name: Arc<str>,
    level: Level,
    is_synced: bool,
}

/// What was found under a key.
#[derive(Clone, Debug, Default)]
pub struct Entry(GetResponse);

impl Entry {
    /// The latest value; `None` if there is none.
    pub fn value(&self) -> Option<&[u8]> {
        self.0.values.first().map(|value| &value.value[..])
    }

    /// All values: more than one were written without knowing of each other. The latest is first.
    pub fn values(&self) -> &[Value] {
        &self.0.values
    }

    /// What [`Keyspace::replace`] replaces.
    pub fn context(&self) -> &Bytes {
        &self.0.context
    }
}

/// Who has a write.
pub type Receipt = WriteResponse;

impl Keyspace {
    /// The same with another consistency level; the usual one is `QUORUM`.
    pub fn at(&self, level: Level) -> Keyspace {
        Keyspace { level, ..self.clone() }
    }

    /// The same, but a write counts on a replica once it survives the death of the process there, not only once it survives a loss of power.
    pub fn unsynced(&self) -> Keyspace {
        Keyspace { is_synced: false, ..self.clone() }
    }

    /// The values of a key.
    ///
    /// # Errors
    /// [`Error`], after everything was tried.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Entry, Error> {
        self.get_sorted(key, Bytes::new()).await
    }

    /// The values of one entry of a key that has several.
    ///
    /// # Errors
    /// [`Error`], after everything was tried.
    pub async fn get_sorted(
        &self,
        key: impl Into<Bytes>,
        sort: impl Into<Bytes>,
    ) -> Result<Entry, Error> {
        let (key, keyspace) = (key.into(), self.name.to_string());
        let options = Some(ReadOptions { level: self.level as i32, ..ReadOptions::default() });
        let get = GetRequest { keyspace, key: key.clone(), sort: sort.into(), options };
        match self.client.0.call(&self.name, &key, Operation::Get(get)).await? {
            Outcome::Found(found) => Ok(Entry(found)),
            other => Err(unexpected(&other)),
        }
    }

    /// Writes a value in place of whatever is there.
    ///
    /// # Errors
    /// [`Error`], after everything was tried.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Receipt, Error> {
        self.write_one(key.into(), Some(value.into()), None).await
    }

    /// Writes a value in place of what was read; what others have written since stays beside it.
    ///
    /// # Errors
    /// [`Error`], after everything was tried.
    pub async fn replace(
        &self,
        key: impl Into<Bytes>,
        read: &Entry,
        value: impl Into<Bytes>,
    ) -> Result<Receipt, Error> {
        self.write_one(key.into(), Some(value.into()), Some(read.0.context.clone())).await
    }

    /// Deletes whatever is there.
    ///
    /// # Errors
    /// [`Error`], after everything was tried.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Receipt, Error> {
        self.write_one(key.into(), None, None).await
    }

    /// Writes several entries of one key: all of them or none.
    ///
    /// # Errors
    /// [`Error`], after everything was tried.
    pub async fn write(
        &self,
        key: impl Into<Bytes>,
        mutations: Vec<Mutation>,
    ) -> Result<Receipt, Error> {
        let (key, keyspace) = (key.into(), self.name.to_string());
        let write = WriteRequest { keyspace, key: key.clone(), mutations, options: self.options() };
        self.written(&key, Operation::Write(write)).await
    }

    /// The entries of a key in the order of their sort parts, from one on; at most `limit`, or all if it is 0.
    ///
    /// # Errors
    /// [`Error`], after every node was asked.
    pub async fn scan(
        &self,
        key: impl Into<Bytes>,
        sort_from: impl Into<Bytes>,
        limit: u64,
    ) -> Result<Vec<ScannedEntry>, Error> {
        let options = Some(ReadOptions { level: self.level as i32, ..ReadOptions::default() });
        let (keyspace, key, sort_from) = (self.name.to_string(), key.into(), sort_from.into());
        let scan = ScanRequest { keyspace, key, sort_from, sort_to: Bytes::new(), limit, options };
        self.client.0.scan(&self.name, scan).await
    }

    async fn write_one(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        context: Option<Bytes>,
    ) -> Result<Receipt, Error> {
        let (keyspace, sort, options) = (self.name.to_string(), Bytes::new(), self.options());
        let operation = match value {
            Some(value) => {
                let (key, ttl_ms) = (key.clone(), 0);
                let put = PutRequest { keyspace, key, sort, value, context, ttl_ms, options };
                Operation::Put(put)
            }
            None => {
                let key = key.clone();
                Operation::Delete(DeleteRequest { keyspace, key, sort, context, options })
            }
        };
        self.written(&key, operation).await
    }

    async fn written(&self, key: &Bytes, operation: Operation) -> Result<Receipt, Error> {
        match self.client.0.call(&self.name, key, operation).await? {
            Outcome::Written(written) => Ok(written),
            other => Err(unexpected(&other)),
        }
    }

    fn options(&self) -> Option<WriteOptions> {
        let (level, unsynced) = (self.level as i32, !self.is_synced);
        Some(WriteOptions { level, unsynced, ..WriteOptions::default() })
    }
}

fn unexpected(outcome: &Outcome) -> Error {
    let reason = ErrorReason::Unspecified;
    Error::Refused { reason, message: format!("an answer to another question: {outcome:?}") }
}
