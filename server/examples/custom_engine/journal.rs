//! A replication engine that ships a log asynchronously from one primary to all other nodes.
//!
//! The node with the lowest ID accepts the writes. It appends each to a log in
//! [`ColumnFamily::EngineState`], and applies it in the same store write. The other nodes fetch
//! the entries that they lack, so they catch up after a restart or a join. Reads are local.
//!
//! It ignores consistency levels, never truncates the log, and has no failover. Do not remove the
//! primary, because the logs of the other nodes may differ in length.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use treering_replication::base::ids::{Epoch, NodeId};
use treering_replication::base::time::Timestamp;
use treering_replication::protocol::{Capabilities, Engine, EngineContext, RequestId};
use treering_replication::request::{
    Entry, Page, ReadEntry, ReadTarget, Request, RequestError, Response, Value, Write, WriteReceipt,
};
use treering_replication::storage::{
    Change, ColumnFamily, Key, StoreError, StoreRequest, StoreResponse,
};
use treering_replication::version::{CausalContext, OperationId};

/// The key of the log's length. The key of a log entry is its index, in 8 bytes.
const LENGTH_KEY: Bytes = Bytes::from_static(b"length");
const FETCH_INTERVAL_US: u64 = 100_000;

#[derive(Deserialize, Serialize)]
enum Message {
    /// Requests the log entry with this index.
    Fetch(u64),
    /// A log entry and its index.
    Append(u64, Vec<Entry>),
}

/// The purpose of a store request in flight.
#[derive(Debug)]
enum Pending {
    Load,
    Append { index: u64, client: Option<(RequestId, OperationId)> },
    Ship { index: u64, to: NodeId },
    Read(RequestId, Vec<Key>),
}

#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// The index of the next entry. `None` until it is loaded, and after an append has failed.
    next_index: Option<u64>,
    /// The number of synced entries. No others are shipped, because a crash could undo them.
    synced_count: u64,
    last_token: u64,
    pending: BTreeMap<u64, Pending>,
}

fn primary(cx: &EngineContext<'_>) -> NodeId {
    cx.cluster.nodes().map(|node| node.id).min().unwrap_or(cx.node)
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("the types of this module are serializable")
}

fn encode_index(index: u64) -> Bytes {
    Bytes::copy_from_slice(&index.to_be_bytes())
}

fn read_entry((key, value): (Key, Option<Bytes>)) -> ReadEntry {
    let time = Timestamp(0);
    let values = Vec::from_iter(value.map(|value| Value { value, time, expires: None }));
    ReadEntry { key, values, seen: CausalContext::EMPTY, time }
}

impl Journal {
    fn store(&mut self, cx: &mut EngineContext<'_>, pending: Pending, request: StoreRequest) {
        self.last_token += 1;
        self.pending.insert(self.last_token, pending);
        cx.request_store(self.last_token, request);
    }

    fn read_log(&mut self, cx: &mut EngineContext<'_>, pending: Pending, key: Bytes) {
        let request = StoreRequest::read(ColumnFamily::EngineState(cx.id), [key].into());
        self.store(cx, pending, request);
    }

    /// Stores a log entry and applies it, atomically.
    fn append(
        &mut self,
        cx: &mut EngineContext<'_>,
        index: u64,
        entries: Vec<Entry>,
        client: Option<(RequestId, OperationId)>,
    ) {
        let (log, records) = (ColumnFamily::EngineState(cx.id), ColumnFamily::Records(cx.id));
        let mut changes = vec![
            Change::Put(log, encode_index(index), encode(&entries).into()),
            Change::Put(log, LENGTH_KEY, encode_index(index + 1)),
        ];
        changes.extend(entries.into_iter().map(|entry| match entry.value {
            Some(value) => Change::Put(records, entry.key.stored().clone(), value),
            None => Change::Delete(records, entry.key.stored().clone()),
        }));
        self.next_index = Some(index + 1);
        let request = StoreRequest::write(changes, true);
        self.store(cx, Pending::Append { index, client }, request);
    }

    /// Returns the index for a client's write, if this node can accept it.
    fn admit(&self, cx: &EngineContext<'_>, write: &Write) -> Result<u64, RequestError> {
        if primary(cx) != cx.node {
            let detail = format!("only node {} accepts writes to this keyspace", primary(cx).0);
            return Err(RequestError::invalid(detail));
        }
        if write.entries.iter().any(|entry| entry.expires.is_some()) {
            return Err(RequestError::invalid("the journal engine does not support TTLs"));
        }
        self.next_index.ok_or(RequestError::Unavailable { reachable: 0, members: 1 })
    }

    fn fetch(&self, cx: &mut EngineContext<'_>) {
        if let Some(index) = self.next_index.filter(|_| primary(cx) != cx.node) {
            cx.send(primary(cx), &encode(&Message::Fetch(index)));
        }
    }
}

impl Engine for Journal {
    fn capabilities(&self) -> Capabilities {
        // The node rejects the requests that need a missing capability, such as scans.
        Capabilities::default()
    }

    fn start(&mut self, cx: &mut EngineContext<'_>) {
        self.read_log(cx, Pending::Load, LENGTH_KEY);
        cx.wake_after(0, 0);
    }

    fn request(&mut self, cx: &mut EngineContext<'_>, id: RequestId, request: Request) {
        match request {
            Request::Write(write) => match self.admit(cx, &write) {
                Ok(index) => self.append(cx, index, write.entries, Some((id, write.operation))),
                Err(error) => cx.respond_error(id, error),
            },
            Request::Read(read) => {
                let ReadTarget::Keys(keys) = read.target else {
                    unreachable!("the node rejects scans for this engine")
                };
                let stored_keys = keys.iter().map(|key| key.stored().clone()).collect();
                let request = StoreRequest::read(ColumnFamily::Records(cx.id), stored_keys);
                self.store(cx, Pending::Read(id, keys.into_vec()), request);
            }
            _ => unreachable!("the node rejects requests that need a capability"),
        }
    }

    fn receive(&mut self, cx: &mut EngineContext<'_>, from: NodeId, _: Epoch, message: Bytes) {
        match postcard::from_bytes(&message) {
            Ok(Message::Fetch(index)) if index < self.synced_count => {
                self.read_log(cx, Pending::Ship { index, to: from }, encode_index(index));
            }
            Ok(Message::Append(index, entries)) if self.next_index == Some(index) => {
                self.append(cx, index, entries, None);
            }
            // The sender is up to date, or the message is a duplicate or malformed.
            _ => {}
        }
    }

    fn stored(
        &mut self,
        cx: &mut EngineContext<'_>,
        token: u64,
        result: Result<StoreResponse, StoreError>,
    ) {
        let Some(pending) = self.pending.remove(&token) else { return };
        match (pending, result) {
            (Pending::Load, Ok(StoreResponse::Values(values))) => {
                self.next_index = match values[0].as_deref() {
                    Some(length) => length.try_into().ok().map(u64::from_be_bytes),
                    None => Some(0),
                };
                self.synced_count = self.next_index.unwrap_or(0);
            }
            (Pending::Append { index, client }, Ok(_)) => {
                self.synced_count = self.synced_count.max(index + 1);
                let mut receipt = WriteReceipt::default();
                (receipt.replica_count, receipt.synced_count) = (1, 1);
                match client {
                    Some((id, _)) => cx.send_response(id, Response::Written(receipt)),
                    None => self.fetch(cx),
                }
            }
            (Pending::Append { client, .. }, Err(_)) => {
                // The log's length is unknown until a restart loads it.
                self.next_index = None;
                if let Some((id, operation)) = client {
                    cx.respond_error(id, RequestError::Unknown { operation, acknowledged: 0 });
                }
            }
            (Pending::Ship { index, to }, Ok(StoreResponse::Values(values))) => {
                if let Some(Ok(entries)) = values[0].as_deref().map(postcard::from_bytes) {
                    cx.send(to, &encode(&Message::Append(index, entries)));
                }
            }
            (Pending::Read(id, keys), Ok(StoreResponse::Values(values))) => {
                let entries = keys.into_iter().zip(values).map(read_entry).collect();
                cx.send_response(id, Response::Read(Page::new(entries)));
            }
            (Pending::Read(id, _), Err(error)) => {
                cx.respond_error(id, RequestError::StoreFailed { detail: error.to_string() });
            }
            // A fetch is repeated. After a failed load, the engine serves only reads.
            (Pending::Load | Pending::Ship { .. }, Err(_)) => {}
            (_, Ok(_)) => unreachable!("the store's response does not match the read"),
        }
    }

    fn wake(&mut self, cx: &mut EngineContext<'_>, _token: u64) {
        // Every node holds every key, so a tablet move has nothing to copy.
        cx.accept_tablets();
        self.fetch(cx);
        cx.wake_after(FETCH_INTERVAL_US, 0);
    }

    fn cluster_changed(&mut self, cx: &mut EngineContext<'_>) {
        cx.accept_tablets();
    }

    fn dropped(&mut self, cx: &mut EngineContext<'_>) {
        for pending in std::mem::take(&mut self.pending).into_values() {
            if let Pending::Read(id, _) | Pending::Append { client: Some((id, _)), .. } = pending {
                cx.respond_error(id, RequestError::dropped());
            }
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("journal length", self.synced_count)]
    }
}
