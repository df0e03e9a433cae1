//! Carries out what Raft has decided: stores and applies entries, sends messages, and truncates
//! the log.

use super::events::{Replica, save_entry};
use super::machine;
use crate::base::planted::{Bug, planted};
use crate::raft::consensus::config::Config;
use crate::raft::consensus::{Entry, Position, Ready};
use crate::raft::io::Io;
use crate::raft::io::writer::Writer;
use crate::raft::state::batch::Batch;
use crate::raft::state::layout;
use crate::request::Version;
use crate::storage::Change;
use std::ops::Range;

/// Between ticks, a leader keeps this many applied entries in memory for slower followers.
const CACHED_COUNT_MAX: u64 = 8;
const FULL_DISK_RETENTION_US: u64 = 2_000_000;

impl Replica {
    #[inline(never)]
    pub(super) fn handle_ready(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        let Ready { appended, discarded, is_state_changed, committed } =
            self.consensus.take_ready();
        appended.clone().for_each(|index| save_entry(io, writer, self.consensus.entry(index)));
        if !discarded.is_empty() {
            let span = layout::log_span(io.range, discarded.start, discarded.end);
            writer.push(Change::DeleteSpan(io.state(), span));
        }
        if is_state_changed {
            self.save_state(io, writer);
        }
        if is_state_changed || !appended.is_empty() {
            let write = writer.require_sync();
            if self.stored_term.0 != self.consensus.term() {
                self.stored_term = (self.consensus.term(), write);
            }
        }
        if let Some(last) = appended.last() {
            writer.hold_end(self.consensus.entry(last).position);
        }
        if self.consensus.has_messages() {
            self.send_or_hold_messages(io, writer);
        }
        self.consensus.take_reads(|context, index| {
            self.leadership.iter_mut().for_each(|it| it.on_read_confirmed(context, index));
        });
        if !committed.is_empty() && !self.state.lacks_data {
            self.apply(io, writer, committed);
        }
    }

    fn send_or_hold_messages(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        // A leader replicates entries while it syncs them. Its term must be durable, though.
        let may_send = self.consensus.is_leader() && writer.is_durable(self.stored_term.1);
        for position in 0.. {
            let Some(message) = self.consensus.take_message(position) else { break };
            if may_send { self.send(io, message) } else { writer.hold_message(message) }
        }
    }

    #[inline(always)]
    fn apply(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer, indexes: Range<u64>) {
        let generation = self.applied.generation;
        let mut is_provable = self.applied.position.index >= self.state.consistent_index;
        for index in indexes {
            let entry = self.consensus.entry(index).clone();
            let Some(has_proof) = self.apply_entry(io, writer, &entry) else {
                // The entry is malformed, so only a snapshot can bring this replica past it.
                self.state.lacks_data = true;
                self.missed_start = Some(entry.position);
                self.consensus.step_down();
                self.watchers.abandon(io);
                self.save_state(io, writer);
                is_provable = false;
                break;
            };
            is_provable &= has_proof && self.unsaved.add(&entry);
            self.applied.position = entry.position;
            self.retention.count_entry(entry.data.len());
            if self.has_ended() {
                return;
            }
        }
        if self.applied.generation != generation {
            self.generation_since_us = io.now_us();
        }
        if !is_provable {
            self.save_applied(io, writer);
        }
        let index = self.applied.position.index;
        self.consensus.on_applied(index);
        let matched = self.retention.min_matched(&self.consensus, io.now_us(), true);
        let needed = matched.max(index.saturating_sub(CACHED_COUNT_MAX));
        self.consensus.evict(needed.min(index));
        if self.retention.is_trim_due(&io.shared.limits) {
            self.trim_log(io, writer);
        }
    }

    /// Returns whether the entry has a [`Batch::proof`], or `None` if it is malformed.
    #[inline(always)]
    pub(super) fn apply_entry(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        entry: &Entry,
    ) -> Option<bool> {
        if entry.is_config {
            let config = layout::decode_state::<Config>(&entry.data).filter(Config::is_valid)?;
            // A recovery overrides the changes that were still in the log.
            if config.epoch >= self.state.config.epoch {
                self.consensus.apply_config(&self.state.config, &config).then_some(())?;
                self.state.config = config;
                self.save_state(io, writer);
            }
        } else if !entry.data.is_empty() {
            let batch = Batch::decode(&entry.data)?;
            let has_proof = batch.proof(self.applied.generation).is_some();
            if let Some(epoch) = batch.end() {
                // The smallest ranges cannot split.
                self.split_epoch = Some(io.children().next().and(Some(epoch))?);
            }
            let state = (&mut self.applied, &mut self.resident);
            // In a fuzzy snapshot, the state of the stream may belong to a later entry.
            let link = Some(entry.position.index).filter(|it| *it > self.state.consistent_index);
            machine::apply(io, writer, &mut self.watchers, state, (&batch, link));
            return Some(has_proof);
        }
        Some(false)
    }

    pub(super) fn trim_log(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        let (mut limits, now_us) = (io.shared.limits, io.now_us());
        if io.shared.disk.is_full() {
            // The log holds a copy of every recent value.
            limits.retained_log_us = limits.retained_log_us.min(FULL_DISK_RETENTION_US);
        }
        if self.visible.position.index > self.consensus.base().index {
            self.retention.mark(&limits, now_us, &self.visible);
        }
        let needed =
            self.resident.stream.log_needed_after().filter(|_| !planted(Bug::StreamLogTruncated));
        let due = self.retention.take_due(&limits, now_us, &self.consensus, needed);
        if let Some(mark) = due {
            self.truncate_log(io, writer, mark.position, mark.version);
        }
    }

    pub(super) fn truncate_log(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        base: Position,
        version: Version,
    ) {
        let first = self.consensus.base().index + 1;
        if base.index >= first {
            io.shared.counters.truncations += 1;
            self.consensus.truncate(base);
            self.state.truncated_version = version;
            let span = layout::log_span(io.range, first, base.index + 1);
            writer.push(Change::DeleteSpan(io.state(), span));
            self.save_state(io, writer);
            self.save_applied(io, writer);
        }
    }
}
