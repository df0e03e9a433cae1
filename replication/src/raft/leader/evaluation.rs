//! The records and receipts that a batch reads from the store before it is evaluated.

use crate::raft::io::{Input, Io, Purpose};
use crate::raft::requests::evaluate::Inputs;
use crate::raft::requests::reads;
use crate::raft::state::layout::decode_record;
use crate::request::Step;
use crate::storage::{self, Keys, ReadLimit, StoreError, StoreRequest, bounded_read};
use bytes::Bytes;

/// An entry of the expiry index that is due: the expiry time and the record's key.
pub(super) type Expiry = (u64, Bytes);

/// Why a batch may need the current record of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Use {
    Read,
    Write,
    /// A put with a TTL. The old expiry time is read, so that renewing a TTL does not grow the
    /// expiry index.
    ExpiringWrite,
}

impl Use {
    pub(super) fn of_step(step: &Step) -> Use {
        match step {
            Step::Put { expires: Some(_), .. } => Use::ExpiringWrite,
            _ if step.reads() => Use::Read,
            _ => Use::Write,
        }
    }
}

/// A batch and its inputs.
#[derive(Debug, Default)]
pub(super) struct Evaluation {
    pub(super) id: u64,
    /// Its calls are the first ones of the queue.
    pub(super) call_count: usize,
    pub(super) expiries: Vec<Expiry>,
    /// The values that the batch reads. A key is removed if its read did not yield it.
    pub(super) values: Inputs,
    /// The keys that come from the store: whole, or with a value that may be cut short.
    pub(super) stored_keys: Keys,
    pub(super) head_keys: Keys,
    /// A bit for each call that may be a retry.
    pub(super) possible_retries: u128,
    /// For each of those, the values of `receipt_stride` keys that may hold its receipt.
    pub(super) receipts: storage::Values,
    pub(super) receipt_stride: usize,
    pub(super) awaited_count: u8,
}

impl Evaluation {
    /// Starts reading the records, and the receipts with these keys.
    pub(super) fn start_reads(&mut self, io: &mut Io<'_, '_>, receipt_keys: Vec<Bytes>) {
        let (state, records) = (io.state(), io.records());
        let mut read = |input, request| {
            io.store(Purpose::Input(self.id, input), request);
            self.awaited_count += 1;
        };
        if !receipt_keys.is_empty() {
            read(Input::Receipts, bounded_read::request(state, receipt_keys.into()));
        }
        if !self.stored_keys.is_empty() {
            read(Input::Records, bounded_read::request(records, self.stored_keys.clone()));
        }
        if !self.head_keys.is_empty() {
            let keys = self.head_keys.clone();
            read(Input::Heads, StoreRequest::Read(records, keys, ReadLimit::Heads));
        }
    }

    pub(super) fn fill(&mut self, kind: Input, input: storage::Values) -> Result<(), StoreError> {
        match kind {
            Input::Receipts => self.receipts = bounded_read::trim(input, usize::MAX),
            Input::Records => {
                let mut records = bounded_read::trim(input, self.stored_keys.len()).into_iter();
                for key in &self.stored_keys {
                    match records.next() {
                        Some(record) => self.values.insert(key.clone(), reads::decode(record)?),
                        None => self.values.remove(key),
                    };
                }
            }
            Input::Heads => {
                for (key, head) in self.head_keys.iter().zip(input) {
                    match head.map(decode_record) {
                        // A renewal then leaves its old entry in the index until that is due.
                        Some(None) => self.values.remove(key),
                        value => self.values.insert(key.clone(), value.flatten()),
                    };
                }
            }
        }
        Ok(())
    }
}
