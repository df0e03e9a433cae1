//! Turns the writes that reach a leader into log entries.
//!
//! The leader evaluates transactions in batches, one batch at a time, and logs their effects and
//! results. It does not wait for a commit before the next batch: the effects that are not applied
//! yet form an overlay on the store. That is safe because an entry commits only with all earlier
//! ones. Every result is logged, also a failed condition, so that a retry returns the same one.

use super::receipt_filter::{ReceiptFilter, hash_of};
use crate::base::id_table::IdTable;
use crate::base::planted::{Bug, planted};
use crate::raft::batch::BatchBuilder;
use crate::raft::consensus::Consensus;
use crate::raft::evaluate::{Inputs, Writes, evaluate, read_set};
use crate::raft::io::{Call, Input, Io, Purpose};
use crate::raft::layout::{Applied, decode_record, receipt_key};
use crate::raft::message::Reply;
use crate::raft::reads;
use crate::request::{RESULT_BYTES_MAX, Step, Verdict, VersionedValue};
use crate::request::{Request, Response, Transaction, TransactionResult, Version};
use crate::storage::bounded_read::{self, READ_BYTES_MAX};
use crate::storage::{self, Keys, ReadLimit, StoreError, StoreRequest};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::{BTreeMap, VecDeque};

/// Limits of one batch: its transactions, the records that it reads, and its encoded size.
const CALL_COUNT_MAX: usize = u128::BITS as usize;
const READ_COUNT_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// No batch starts while this many bytes are proposed and not applied.
const UNAPPLIED_BYTES_MAX: usize = 4 << 20;
// Every batch makes progress, because the 2 receipts of its first call fit in one read.
const _: () = assert!(2 * (RESULT_BYTES_MAX + (1 << 20)) <= READ_BYTES_MAX);

/// An entry of the expiry index that is due: the expiry time and the record's key.
pub(super) type Expiry = (u64, Bytes);

/// A batch and its inputs.
#[derive(Debug, Default)]
struct Evaluation {
    id: u64,
    /// Its calls are the first ones of the queue.
    call_count: usize,
    expiries: Vec<Expiry>,
    /// The values that the batch reads. A key is removed if its read did not yield it.
    values: Inputs,
    /// The keys that come from the store: whole, or with a value that may be cut short.
    stored_keys: Keys,
    head_keys: Keys,
    /// A bit for each call that may be a retry.
    possible_retries: u128,
    /// For each of those, its receipt in the current and in the previous generation.
    receipts: storage::Values,
    awaited_count: u8,
}

impl Evaluation {
    fn fill(&mut self, kind: Input, input: storage::Values) -> Result<(), StoreError> {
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

/// An entry that is not applied yet.
#[derive(Debug, Default)]
struct Proposal {
    index: u64,
    byte_count: usize,
    /// The hashes of its operations.
    operations: SmallVec<[u64; 1]>,
    writes: SmallVec<[(Bytes, Option<VersionedValue>); 1]>,
    /// The earliest time at which the expiry index needs attention because of this entry.
    expires_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Proposer {
    queue: VecDeque<Call>,
    expiries: Vec<Expiry>,
    /// The head of an expired record lacked its expiry time, so the next batch reads no heads.
    needs_whole_records: bool,
    /// The batch that waits for the store.
    evaluation: Option<Box<Evaluation>>,
    proposals: VecDeque<Proposal>,
    unapplied_bytes: usize,
    /// The latest value of each key in the first `overlay_count` proposals, with the index of its
    /// entry. The others are added only when a batch reads, so blind writes never pay for it.
    overlay: BTreeMap<Bytes, (u64, Option<VersionedValue>)>,
    overlay_count: usize,
    /// The result of each operation in `proposals`, and the attempts that wait for it. The key is
    /// [`hash_of`] the operation, which is unique.
    results: IdTable<(TransactionResult, SmallVec<[Call; 1]>)>,
    filter: ReceiptFilter,
    /// The latest version and generation that this leader has proposed.
    version: Version,
    generation: u64,
}

fn transaction(call: &Call) -> &Transaction {
    match &*call.request {
        Request::Transaction(transaction) => transaction,
        _ => unreachable!("only transactions write"),
    }
}

/// Returns the keys of puts with a TTL. Their old expiry times are read, so that renewing a TTL
/// does not grow the expiry index.
fn expiring_keys(transaction: &Transaction) -> impl Iterator<Item = &Bytes> {
    let steps = transaction.steps.iter();
    steps.filter(|it| matches!(it, Step::Put { expires: Some(_), .. })).map(|it| it.key().stored())
}

/// Returns true only if a transaction has neither a [`read_set`] nor [`expiring_keys`].
fn is_blind(Transaction { conditions, steps, .. }: &Transaction) -> bool {
    conditions.is_empty()
        && steps.iter().all(|it| matches!(it, Step::Put { expires: None, .. } | Step::Delete(_)))
}

/// Returns the earlier of two times, where `None` is never.
pub(super) fn earliest(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.zip(other).map(|(one, other)| one.min(other)).or(one).or(other)
}

impl Proposer {
    pub(super) fn submit(&mut self, call: Call) {
        self.queue.push_back(call);
    }

    pub(super) fn expire(&mut self, expiries: Vec<Expiry>) {
        self.expiries.extend(expiries);
        // A scan also finds the entries that are still waiting here.
        self.expiries.sort_unstable();
        self.expiries.dedup();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty()
            && self.expiries.is_empty()
            && self.evaluation.is_none()
            && self.proposals.is_empty()
    }

    pub(super) fn drop_expired(&mut self, now_us: u64) {
        let mut evaluated = 0..self.evaluation.as_ref().map_or(0, |batch| batch.call_count);
        self.queue.retain(|call| evaluated.next().is_some() || now_us < call.deadline_us);
    }

    /// Makes `call` wait for the earlier attempt that is in `results` under `hash`.
    #[cold]
    fn join_earlier_attempt(&mut self, io: &mut Io<'_, '_>, hash: u64, call: Call) {
        let (_, calls) = self.results.get_mut(&hash).expect("the attempt is in the log");
        io.shared.counters.deduplicated += 1;
        calls.retain(|earlier| earlier.caller != call.caller);
        calls.push(call);
    }

    /// Proposes the next batch or starts reading its inputs, if there is work and room for it. All
    /// entries of earlier leaders must be in the store.
    #[inline]
    pub(super) fn advance(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        applied: &Applied,
    ) {
        let has_work = !self.queue.is_empty() || !self.expiries.is_empty();
        if has_work && self.evaluation.is_none() && self.unapplied_bytes < UNAPPLIED_BYTES_MAX {
            self.start_batch(io, consensus, applied);
        }
    }

    #[inline(never)]
    fn start_batch(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus, applied: &Applied) {
        self.version = self.version.max(applied.version);
        self.generation = self.generation.max(applied.generation);
        self.filter.start(if planted(Bug::RaftFilterTrustedEarly) {
            0
        } else {
            applied.empty_generation
        });
        let needs_no_inputs = |call: &Call| {
            is_blind(transaction(call))
                && io.now_us() < call.deadline_us
                && !self.filter.may_contain(self.generation, hash_of(transaction(call).operation))
        };
        let call_count = self.queue.len().min(CALL_COUNT_MAX);
        if self.expiries.is_empty() && (0..call_count).all(|it| needs_no_inputs(&self.queue[it])) {
            return self.propose(io, consensus, call_count, None);
        }
        let mut batch = self.read_inputs(io);
        match batch.awaited_count {
            0 => self.propose(io, consensus, batch.call_count, Some(&mut batch)),
            _ => self.evaluation = Some(batch),
        }
    }

    /// Chooses the calls of a batch, and starts reading the inputs that the overlay lacks.
    fn read_inputs(&mut self, io: &mut Io<'_, '_>) -> Box<Evaluation> {
        let (id, expiries) = (io.shared.next_id(), std::mem::take(&mut self.expiries));
        let mut expiring: Vec<Bytes> = expiries.iter().map(|(_, key)| key.clone()).collect();
        let mut batch = Box::new(Evaluation { id, expiries, ..Evaluation::default() });
        let (mut queue, mut receipt_keys) = (std::mem::take(&mut self.queue), Vec::new());
        while batch.call_count < CALL_COUNT_MAX
            && batch.stored_keys.len() + expiring.len() < READ_COUNT_MAX
            && let Some(call) = queue.get(batch.call_count)
        {
            let (transaction, is_expired) = (transaction(call), io.now_us() >= call.deadline_us);
            let hash = hash_of(transaction.operation);
            if is_expired || self.results.contains_key(&hash) {
                if let Some(call) = queue.remove(batch.call_count).filter(|_| !is_expired) {
                    self.join_earlier_attempt(io, hash, call);
                }
                continue;
            }
            read_set(transaction).for_each(|key| {
                if self.add_input(&mut batch.values, key) {
                    batch.stored_keys.push(key.clone());
                }
            });
            expiring_keys(transaction).for_each(|key| expiring.push(key.clone()));
            if self.filter.may_contain(self.generation, hash) {
                batch.possible_retries |= 1 << batch.call_count;
                for generation in [self.generation, self.generation.saturating_sub(1)] {
                    let key = receipt_key(io.tablet, generation, transaction.operation);
                    receipt_keys.push(io.key(&key));
                }
            }
            batch.call_count += 1;
        }
        self.queue = queue;
        // These come last, so that a key that a transaction reads is read whole.
        let needs_whole_records = std::mem::take(&mut self.needs_whole_records);
        for key in expiring {
            match self.add_input(&mut batch.values, &key) {
                true if needs_whole_records => batch.stored_keys.push(key),
                true => batch.head_keys.push(key),
                false => {}
            }
        }
        let (state, records) = (io.state(), io.records());
        let mut read = |input, request| {
            io.store(Purpose::Input(id, input), request);
            batch.awaited_count += 1;
        };
        if !receipt_keys.is_empty() {
            read(Input::Receipts, bounded_read::request(state, receipt_keys.into()));
        }
        if !batch.stored_keys.is_empty() {
            read(Input::Records, bounded_read::request(records, batch.stored_keys.clone()));
        }
        if !batch.head_keys.is_empty() {
            let keys = batch.head_keys.clone();
            read(Input::Heads, StoreRequest::Read(records, keys, ReadLimit::Heads));
        }
        batch
    }

    /// Adds `key` to `values`. Returns true if it is new there and must be read from the store.
    fn add_input(&mut self, values: &mut Inputs, key: &Bytes) -> bool {
        for Proposal { index, writes, .. } in self.proposals.range(self.overlay_count..) {
            self.overlay
                .extend(writes.iter().map(|(key, value)| (key.clone(), (*index, value.clone()))));
        }
        self.overlay_count = self.proposals.len();
        let proposed = self.overlay.get(key).filter(|_| !planted(Bug::RaftOverlayIgnored));
        let value = proposed.and_then(|(_, value)| value.clone());
        values.insert(key.clone(), value).is_none() && proposed.is_none()
    }

    /// Handles an input of the batch `id`, and proposes the batch once it has all of them.
    ///
    /// # Errors
    /// The store's error, after the calls of the batch have been failed.
    pub(super) fn on_input(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        (id, kind): (u64, Input),
        input: Result<storage::Values, StoreError>,
    ) -> Result<(), StoreError> {
        let Some(batch) = self.evaluation.as_mut().filter(|batch| batch.id == id) else {
            return Ok(());
        };
        let stored = input.and_then(|input| batch.fill(kind, input));
        batch.awaited_count -= 1;
        let Some(mut batch) =
            self.evaluation.take_if(|it| it.awaited_count == 0 || stored.is_err())
        else {
            return Ok(());
        };
        match stored {
            Err(error) => {
                self.queue.drain(..batch.call_count).for_each(|call| reads::fail(io, call, error))
            }
            // The next leader must have the whole log.
            Ok(()) if consensus.is_transferring() => self.expire(batch.expiries),
            Ok(()) => self.propose(io, consensus, batch.call_count, Some(&mut batch)),
        }
        stored
    }

    fn next_version(&self, wall_us: u64) -> Version {
        Version(wall_us.max(self.version.0 + 1))
    }

    /// Evaluates up to `call_count` calls and logs them. Without `batch`, they need no inputs.
    fn propose(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        call_count: usize,
        batch: Option<&mut Evaluation>,
    ) {
        let (mut no_values, wall_us) = (Inputs::new(), io.wall_us());
        let (values, expiries, possible_retries, receipts) = match batch {
            Some(it) => (&mut it.values, &it.expiries[..], it.possible_retries, &it.receipts[..]),
            None => (&mut no_values, &[][..], 0, &[][..]),
        };
        io.shared.builder.start(self.generation);
        let mut proposal = Proposal::default();
        for &(expires_ms, ref key) in expiries {
            let Some(value) = values.get(key) else {
                self.needs_whole_records = true;
                self.expiries.push((expires_ms, key.clone()));
                continue;
            };
            io.shared.builder.unindex(key, expires_ms);
            // More entries of the index may be due.
            proposal.expires_ms = Some(0);
            if value.as_ref().is_some_and(|value| value.expires == Some(expires_ms)) {
                io.shared.counters.expired += 1;
                self.version = self.next_version(wall_us);
                self.add_write((&mut io.shared.builder, &mut proposal), values, key.clone(), None);
            }
        }
        let mut receipts = receipts.chunks_exact(2);
        for index in 0..call_count {
            let has_inputs =
                read_set(transaction(&self.queue[0])).all(|it| values.contains_key(it));
            // The keys of the first call are read first, so no later batch would have more of them.
            let fits =
                io.shared.builder.byte_count() < BATCH_BYTES_MAX && (has_inputs || index == 0);
            let own =
                if possible_retries >> index & 1 == 1 { receipts.next() } else { Some(&[][..]) };
            let Some(own) = own.filter(|_| fits) else { break };
            let Some(call) = self.queue.pop_front() else { break };
            let receipt = own.iter().flatten().next();
            if let Some(receipt) = receipt.filter(|_| !planted(Bug::RaftRetryAppliedTwice)) {
                io.shared.counters.deduplicated += 1;
                match postcard::from_bytes(receipt) {
                    Ok(result) => io.respond(call, Response::Transaction(result)),
                    Err(_) => reads::fail(io, call, StoreError::Corruption),
                }
                continue;
            }
            let (version, operation) = (self.next_version(wall_us), transaction(&call).operation);
            let hash = hash_of(operation);
            if self.results.contains_key(&hash) {
                self.join_earlier_attempt(io, hash, call);
                continue;
            }
            let mut writes = Writes::new();
            let verdict = match has_inputs {
                true => {
                    evaluate(transaction(&call), values, (version, wall_us / 1000), &mut writes)
                }
                false => Verdict::ResultTooLarge,
            };
            for (key, value) in &mut writes {
                self.version = version;
                let (key, value) = (Bytes::clone(key), value.take());
                self.add_write((&mut io.shared.builder, &mut proposal), values, key, value);
            }
            drop(writes);
            let result = TransactionResult { verdict, version: self.version };
            io.shared.builder.receipt(operation, &result);
            proposal.operations.push(hash);
            self.filter.add(&io.cx.budgets.filters, self.generation, hash);
            self.results.insert_with(hash, || (result, SmallVec::from_buf([call])));
        }
        if !proposal.operations.is_empty() || proposal.expires_ms.is_some() {
            proposal.byte_count = io.shared.builder.byte_count();
            self.unapplied_bytes += proposal.byte_count;
            let data = io.shared.builder.finish(self.version, io.cx.arena);
            proposal.index = consensus.propose(false, data);
            self.proposals.push_back(proposal);
        }
    }

    /// Adds a write at the current version to the entry, and makes it visible to later ones.
    #[inline]
    fn add_write(
        &self,
        (builder, proposal): (&mut BatchBuilder, &mut Proposal),
        values: &mut Inputs,
        key: Bytes,
        value: Option<VersionedValue>,
    ) {
        builder.write(&key, value.as_ref(), self.version);
        let expires_ms = value.as_ref().and_then(|value| value.expires);
        proposal.expires_ms = earliest(proposal.expires_ms, expires_ms);
        if let Some(input) = values.get_mut(&key) {
            let old_ms = input.as_ref().and_then(|old| old.expires);
            if let Some(old_ms) = old_ms.filter(|old_ms| Some(*old_ms) != expires_ms) {
                builder.unindex(&key, old_ms);
            }
            input.clone_from(&value);
        }
        proposal.writes.push((key, value));
    }

    /// Starts the next generation of receipts, which deletes those before the current one.
    pub(super) fn advance_generation(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        applied: &Applied,
    ) {
        if self.generation <= applied.generation && !consensus.is_transferring() {
            self.generation = applied.generation + 1;
            self.filter.advance(self.generation);
            self.version = self.version.max(applied.version);
            consensus.propose(
                false,
                BatchBuilder::new(self.generation).finish(self.version, io.cx.arena),
            );
        }
    }

    /// Responds to the writes up to `index`, which are now in the store. Returns the earliest
    /// expiry among them.
    #[inline]
    pub(super) fn on_applied(&mut self, io: &mut Io<'_, '_>, index: u64) -> Option<u64> {
        let mut expires_ms = None;
        while self.proposals.front().is_some_and(|proposal| proposal.index <= index) {
            expires_ms = earliest(expires_ms, self.complete_first(io, index));
        }
        expires_ms
    }

    #[inline(never)]
    fn complete_first(&mut self, io: &mut Io<'_, '_>, index: u64) -> Option<u64> {
        let proposal = self.proposals.pop_front()?;
        self.unapplied_bytes -= proposal.byte_count;
        if let Some(count) = self.overlay_count.checked_sub(1) {
            self.overlay_count = count;
            for (key, _) in &proposal.writes {
                if self.overlay.get(key).is_some_and(|(written, _)| *written <= index) {
                    self.overlay.remove(key);
                }
            }
        }
        for operation in &proposal.operations {
            let Some((result, mut calls)) = self.results.remove(operation) else { continue };
            let Some(last) = calls.pop() else { continue };
            calls.iter().for_each(|call| {
                io.reply(call.caller, Reply::Done(Response::Transaction(result.clone())))
            });
            io.respond(last, Response::Transaction(result));
        }
        proposal.expires_ms
    }

    /// Returns all calls to their callers, because the leadership has ended.
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) {
        self.queue.iter().for_each(|call| io.decline(call.caller));
        for call in self.results.values().flat_map(|(_, calls)| calls) {
            let reply = Reply::Retry { leader: None, was_proposed: true, is_disk_full: false };
            io.reply(call.caller, reply);
        }
    }
}
