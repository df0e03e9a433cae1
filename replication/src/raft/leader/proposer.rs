//! Turns the writes that reach a leader into log entries.
//!
//! The leader evaluates transactions in batches, one batch at a time, and logs their effects and
//! results. It does not wait for a commit before the next batch: the effects that are not applied
//! yet form an overlay on the store. That is safe because an entry commits only with all earlier
//! ones. Every result is logged, also a failed condition, so that a retry returns the same one.

use super::draft::{Draft, Proposal, Tail, earliest};
use super::evaluation::{Evaluation, Expiry, Use};
use super::outcome::{Decided, Outcome};
use super::receipt_filter::{ReceiptFilter, hash_of};
use super::upkeep::Upkeep;
use super::work::{Work, transaction};
use crate::base::id_table::IdTable;
use crate::base::ids::{Epoch, RangeId};
use crate::base::planted::{Bug, planted};
use crate::cluster::Feature;
use crate::raft::consensus::Consensus;
use crate::raft::io::message::Reply;
use crate::raft::io::{Call, Input, Io};
use crate::raft::requests::evaluate::{Inputs, Writes, evaluate, value_bytes};
use crate::raft::requests::interpret::{collect, interpret};
use crate::raft::requests::reads;
use crate::raft::state::batch::{BatchBuilder, Effect};
use crate::raft::state::layout::{Applied, Layer, Slot, receipt_key};
use crate::request::{
    RESULT_BYTES_MAX, Response, TRANSACTION_BYTES_MAX, Transaction, TransactionResult, Verdict,
    VersionedValue,
};
use crate::storage::bounded_read::READ_BYTES_MAX;
use crate::storage::{self, StoreError};
use crate::version::OperationId;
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

#[derive(Debug, Default)]
pub(super) struct Proposer {
    queue: VecDeque<Work>,
    expiries: Vec<Expiry>,
    /// The head of an expired record lacked its expiry time, so the next purge reads no heads.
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
    /// The ancestors and the generations that may have further receipts.
    inherited: Vec<(RangeId, u64)>,
    tail: Tail,
    /// The slots that the next entry clears.
    cleared: Vec<Slot>,
    /// The outcomes of the tasks that are applied or have failed.
    pub(super) outcomes: VecDeque<Outcome>,
}

/// Adds the writes of a transaction within this tablet, and returns its result.
#[inline]
fn run_call(
    io: &mut Io<'_, '_>,
    draft: &mut Draft<'_>,
    it: &Transaction,
    has_inputs: bool,
) -> TransactionResult {
    let effects;
    let (version, mut writes) = (draft.next_version(), Writes::new());
    let now = (version, draft.wall_us / 1000);
    let mut verdict = match has_inputs {
        true if it.program().is_some() => {
            let values = &*draft.values;
            effects = interpret(io.shared.interpreter, it, &|key| values.get(key)?.as_ref(), now);
            collect(effects.as_ref(), |key| key, version, &mut writes)
        }
        true => evaluate(it, draft.values, now, &mut writes),
        false => Verdict::ResultTooLarge,
    };
    // Only programs and values from the store can make the writes larger than the request.
    if !draft.values.is_empty() || it.program().is_some() {
        let bytes: usize = writes.iter().map(|(key, value)| key.len() + value_bytes([value])).sum();
        if bytes + draft.old_bytes(writes.iter().map(|it| it.0)) > TRANSACTION_BYTES_MAX {
            (verdict, writes) = (Verdict::ResultTooLarge, Writes::new());
        }
    }
    for (key, value) in &mut writes {
        draft.tail.version = version;
        draft.write(io, (Bytes::clone(key), value.take()), version);
    }
    TransactionResult { verdict, version: draft.tail.version }
}

/// Adds the deletions of expired keys. Returns false if the records of some were not read.
#[cold]
fn purge(io: &mut Io<'_, '_>, draft: &mut Draft<'_>, expiries: &[Expiry]) -> bool {
    // More entries of the index may be due.
    draft.proposal.expires_ms = Some(0);
    for &(expires_ms, ref key) in expiries {
        let Some(value) = draft.values.get(key) else { continue };
        io.shared.builder.push(Effect::Unindex { key, expires_ms });
        if value.as_ref().is_some_and(|value| value.expires == Some(expires_ms)) {
            io.shared.counters.expired += 1;
            if draft.tail.keeps_changes && io.cx.cluster.allows(Feature::ExpiryMarks) {
                io.shared.builder.push(Effect::Expired { expires_ms });
            }
            draft.tail.version = draft.next_version();
            draft.write(io, (key.clone(), None), draft.tail.version);
        }
    }
    expiries.iter().all(|(_, key)| draft.values.contains_key(key))
}

impl Proposer {
    #[inline]
    pub(super) fn submit(&mut self, work: Work) {
        self.queue.push_back(work);
    }

    /// Deletes an item of the resident data at the start of the next entry.
    pub(super) fn clear_later(&mut self, slot: Slot) {
        self.cleared.push(slot);
    }

    /// Returns whether the queue has a committed write of `key`, whose lock is already released.
    pub(super) fn is_resolving(&self, key: &Bytes) -> bool {
        self.queue.iter().any(|work| matches!(work, Work::Task(task) if task.resolves(key)))
    }

    /// Returns when the first work repeats its failed reads. All other work waits for it.
    pub(super) fn retry_us(&self) -> Option<u64> {
        self.queue.front()?.retry_us()
    }

    pub(super) fn has_unapplied_tasks(&self) -> bool {
        self.proposals.iter().any(|proposal| !proposal.outcomes.is_empty())
    }

    /// Returns whether a step of a transaction across tablets is queued or not complete.
    pub(super) fn has_tasks(&self) -> bool {
        self.queue.iter().any(|work| matches!(work, Work::Task(_)))
            || self.has_unapplied_tasks()
            || !self.outcomes.is_empty()
    }

    /// Proposes the last entry of the group, whose tablet has split in `epoch`.
    pub(super) fn end(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        upkeep: &mut Upkeep,
        epoch: Epoch,
    ) {
        let cleared = std::mem::take(&mut self.cleared);
        upkeep.run(io, consensus, (&mut self.tail, cleared), Some(epoch));
        consensus.seal();
    }

    /// Runs `upkeep` if it is due. It can change which inputs a batch needs, so none may wait.
    #[inline]
    pub(super) fn keep_up(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        upkeep: &mut Upkeep,
    ) {
        if upkeep.is_due(io, &self.tail) && self.evaluation.is_none() {
            upkeep.run(io, consensus, (&mut self.tail, std::mem::take(&mut self.cleared)), None);
        }
    }

    /// Continues from `applied`, which must include all entries of earlier leaders.
    pub(super) fn start(&mut self, applied: &Applied, layers: &[Layer], now_ms: u64) {
        let generations =
            layers.iter().flat_map(|it| it.generations.clone().map(|at| (it.range, at)));
        self.inherited = generations.collect();
        self.tail.raised_ms = now_ms;
        self.tail.version = self.tail.version.max(applied.version);
        self.tail.generation = self.tail.generation.max(applied.generation);
        let is_trusted = planted(Bug::RaftFilterTrustedEarly);
        self.filter.start(if is_trusted { 0 } else { applied.empty_generation });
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
        self.queue.retain(|work| evaluated.next().is_some() || !work.is_expired(now_us));
    }

    /// Makes `work` wait for the earlier attempt of `operation` that is in `results`.
    #[cold]
    fn join_earlier_attempt(&mut self, io: &mut Io<'_, '_>, operation: OperationId, work: Work) {
        io.shared.counters.deduplicated += 1;
        let Work::Call(call) = work else {
            return self.outcomes.push_back(Outcome::Decided(operation, Decided::Duplicate));
        };
        let (_, calls) = self.results.get_mut(&hash_of(operation)).expect("the attempt is logged");
        calls.retain(|earlier| earlier.caller != call.caller);
        calls.push(call);
    }

    /// Completes a retry with the result in the receipt of its earlier attempt.
    #[cold]
    fn repeat_result(
        &mut self,
        io: &mut Io<'_, '_>,
        (operation, work): (OperationId, Work),
        receipt: &[u8],
    ) {
        io.shared.counters.deduplicated += 1;
        match (work, postcard::from_bytes(receipt).map_err(|_| StoreError::Corruption)) {
            (Work::Call(call), Ok(result)) => io.respond(call, Response::Transaction(result)),
            (Work::Call(call), Err(error)) => reads::fail(io, call, error),
            (Work::Task(_), result) => {
                let decided = result.map_or_else(Decided::Failed, Decided::Ended);
                self.outcomes.push_back(Outcome::Decided(operation, decided));
            }
        }
    }

    /// Proposes the next batch or starts reading its inputs, if there is work and room for it.
    #[inline]
    pub(super) fn advance(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus) {
        let has_work = !self.queue.is_empty() || !self.expiries.is_empty();
        if has_work && self.evaluation.is_none() && self.unapplied_bytes < UNAPPLIED_BYTES_MAX {
            self.start_batch(io, consensus);
        }
    }

    #[inline]
    fn may_have_receipt(&self, operation: OperationId) -> bool {
        self.filter.may_contain(self.tail.generation, hash_of(operation))
    }

    #[inline(never)]
    fn start_batch(&mut self, io: &mut Io<'_, '_>, consensus: &mut Consensus) {
        let needs_no_inputs = |work: &Work| {
            work.all_keys(|_, usage| usage == Use::Write)
                && !work.is_expired(io.now_us())
                && !work.operation().is_some_and(|it| self.may_have_receipt(it))
        };
        let call_count = self.queue.len().min(CALL_COUNT_MAX);
        if self.expiries.is_empty()
            && !self.tail.keeps_old_values
            && (0..call_count).all(|it| needs_no_inputs(&self.queue[it]))
        {
            return self.propose(io, consensus, call_count, None);
        }
        if self.retry_us().is_some_and(|it| io.now_us() < it) {
            return;
        }
        let mut batch = self.read_inputs(io);
        match batch.awaited_count {
            0 => self.propose(io, consensus, batch.call_count, Some(&mut batch)),
            _ => self.evaluation = Some(batch),
        }
    }

    /// Chooses the calls of a batch, and starts reading the inputs that the overlay lacks.
    fn read_inputs(&mut self, io: &mut Io<'_, '_>) -> Box<Evaluation> {
        // A retry has a batch to itself, because other keys may be the unreadable ones.
        let (id, is_retry) = (io.shared.next_id(), self.retry_us().is_some());
        let expiries = if is_retry { Vec::new() } else { std::mem::take(&mut self.expiries) };
        let mut expiring: Vec<Bytes> = expiries.iter().map(|(_, key)| key.clone()).collect();
        let generations = [self.tail.generation, self.tail.generation.saturating_sub(1)];
        self.inherited.retain(|(_, generation)| generations.contains(generation));
        let own = generations.map(|generation| (io.range, generation));
        let receipt_stride = own.len() + self.inherited.len();
        let mut batch =
            Box::new(Evaluation { id, expiries, receipt_stride, ..Evaluation::default() });
        let (mut queue, mut receipt_keys) = (std::mem::take(&mut self.queue), Vec::new());
        while batch.call_count < CALL_COUNT_MAX
            && batch.stored_keys.len() + expiring.len() < READ_COUNT_MAX
            && let Some(work) = queue.get(batch.call_count)
            && (batch.call_count == 0 || !is_retry && work.retry_us().is_none())
        {
            let (operation, is_expired) = (work.operation(), work.is_expired(io.now_us()));
            let logged = operation.filter(|it| self.results.contains_key(&hash_of(*it)));
            if is_expired || logged.is_some() {
                if let Some((operation, work)) = logged.zip(queue.remove(batch.call_count)) {
                    self.join_earlier_attempt(io, operation, work);
                }
                continue;
            }
            work.for_each_key(|key, usage| {
                if usage == Use::Read || self.tail.keeps_old_values {
                    if self.add_input(&mut batch.values, key) {
                        batch.stored_keys.push(key.clone());
                    }
                } else if usage == Use::ExpiringWrite {
                    expiring.push(key.clone());
                }
            });
            if let Some(operation) = operation.filter(|it| self.may_have_receipt(*it)) {
                batch.possible_retries |= 1 << batch.call_count;
                for &(range, generation) in own.iter().chain(&self.inherited) {
                    receipt_keys.push(io.key(&receipt_key(range, generation, operation)));
                }
            }
            batch.call_count += 1;
        }
        self.queue = queue;
        // These come last, so that a key that a transaction reads is read whole.
        let needs_whole_records = self.tail.keeps_old_values
            || !batch.expiries.is_empty() && std::mem::take(&mut self.needs_whole_records);
        for key in expiring {
            match self.add_input(&mut batch.values, &key) {
                true if needs_whole_records => batch.stored_keys.push(key),
                true => batch.head_keys.push(key),
                false => {}
            }
        }
        batch.start_reads(io, receipt_keys);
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
            Err(error) => self.fail(io, batch.call_count, error),
            Ok(()) if !consensus.accepts_proposals() => self.expire(batch.expiries),
            Ok(()) => self.propose(io, consensus, batch.call_count, Some(&mut batch)),
        }
        stored
    }

    /// Fails the first `count` items of the queue, apart from those that must take effect.
    #[cold]
    fn fail(&mut self, io: &mut Io<'_, '_>, count: usize, error: StoreError) {
        for work in self.queue.drain(..count).rev().collect::<Vec<_>>() {
            match work {
                Work::Call(call) => reads::fail(io, call, error),
                Work::Task(mut task) => {
                    match task.fail(error, io.now_us(), self.tail.keeps_old_values) {
                        Some(outcome) => self.outcomes.push_back(outcome),
                        None => self.queue.push_front(Work::Task(task)),
                    }
                }
            }
        }
    }

    /// Evaluates up to `call_count` calls and logs them. Without `batch`, they need no inputs.
    fn propose(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        call_count: usize,
        batch: Option<&mut Evaluation>,
    ) {
        let (mut no_values, wall_us, is_blind) = (Inputs::new(), io.wall_us(), batch.is_none());
        let receipt_stride = batch.as_ref().map_or(1, |batch| batch.receipt_stride);
        let (values, expiries, possible_retries, mut receipts) = match batch {
            Some(it) => (&mut it.values, &it.expiries[..], it.possible_retries, &it.receipts[..]),
            None => (&mut no_values, &[][..], 0, &[][..]),
        };
        io.shared.builder.start(self.tail.generation);
        self.cleared.iter().for_each(|&slot| io.shared.builder.push(Effect::Clear { slot }));
        let mut proposal = Proposal::default();
        if !expiries.is_empty() {
            let draft =
                &mut Draft { tail: &mut self.tail, values, proposal: &mut proposal, wall_us };
            self.needs_whole_records |= !purge(io, draft, expiries);
        }

        for index in 0..call_count {
            let is_optional = |usage| usage != Use::Read && !self.tail.keeps_old_values;
            let has_inputs = is_blind
                || self.queue[0].all_keys(|key, it| is_optional(it) || values.contains_key(key));
            // The keys of the first call are read first, so no later batch would have more of them.
            let fits =
                io.shared.builder.byte_count() < BATCH_BYTES_MAX && (has_inputs || index == 0);
            let own = if possible_retries >> index & 1 == 1 {
                receipts.split_off(..receipt_stride)
            } else {
                Some(&[][..])
            };
            let Some(own) = own.filter(|_| fits) else { break };
            let Some(work) = self.queue.pop_front() else { break };
            let operation = work.operation().map(|operation| (operation, hash_of(operation)));
            if let Some((operation, hash)) = operation {
                let receipt = own.iter().flatten().next();
                if let Some(receipt) = receipt.filter(|_| !planted(Bug::RaftRetryAppliedTwice)) {
                    self.repeat_result(io, (operation, work), receipt);
                    continue;
                }
                if self.results.contains_key(&hash) {
                    self.join_earlier_attempt(io, operation, work);
                    continue;
                }
            }
            let draft =
                &mut Draft { tail: &mut self.tail, values, proposal: &mut proposal, wall_us };
            let (result, calls) = match work {
                Work::Call(call) => (
                    run_call(io, draft, transaction(&call), has_inputs),
                    SmallVec::from_buf([call]),
                ),
                Work::Task(task) => {
                    let outcome = task.run(io, draft, has_inputs);
                    proposal.outcomes.push(outcome);
                    match proposal.outcomes.last() {
                        Some(Outcome::Decided(
                            _,
                            Decided::Committed(it, _) | Decided::Ended(it),
                        )) => (it.clone(), SmallVec::new()),
                        _ => continue,
                    }
                }
            };
            let Some((operation, hash)) = operation else { continue };
            io.shared.builder.receipt(operation, &result);
            proposal.operations.push(hash);
            self.filter.add(&io.cx.budgets.filters, self.tail.generation, hash);
            self.results.insert_with(hash, || (result, calls));
        }
        if !(proposal.operations.is_empty() && proposal.outcomes.is_empty() && expiries.is_empty())
        {
            self.cleared.clear();
            proposal.byte_count += io.shared.builder.byte_count();
            self.unapplied_bytes += proposal.byte_count;
            let data = io.shared.builder.finish(self.tail.version, io.cx.arena);
            if self.tail.keeps_log {
                self.tail.change_bytes += data.len() as u64;
            }
            proposal.index = consensus.propose(false, data);
            self.proposals.push_back(proposal);
        }
    }

    /// Starts the next generation of receipts, which deletes those before the current one.
    pub(super) fn advance_generation(
        &mut self,
        io: &mut Io<'_, '_>,
        consensus: &mut Consensus,
        applied: &Applied,
    ) {
        let Tail { generation, version, .. } = &mut self.tail;
        if *generation <= applied.generation && consensus.accepts_proposals() {
            *generation = applied.generation + 1;
            self.filter.advance(*generation);
            consensus.propose(false, BatchBuilder::new(*generation).finish(*version, io.cx.arena));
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
        if !proposal.outcomes.is_empty() {
            self.outcomes.extend(proposal.outcomes);
        }
        proposal.expires_ms
    }

    /// Returns the proposed calls to their callers, because the leadership has ended. The result
    /// has the other calls.
    pub(super) fn abandon(self, io: &mut Io<'_, '_>) -> Vec<Call> {
        let proposed = self.results.values().flat_map(|(_, calls)| calls);
        proposed.for_each(|call| io.return_proposed(call.caller));
        let into_call = |work| if let Work::Call(call) = work { Some(call) } else { None };
        self.queue.into_iter().filter_map(into_call).collect()
    }
}
