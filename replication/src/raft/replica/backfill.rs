//! Copies the leader's retained log after a snapshot, so that watches can resume on this replica.
//!
//! Those entries are committed, and the snapshot has their effects. The copy proceeds backwards,
//! and each page moves the start of the log. It is optional: without it, older watches get a gap.

use super::events::{Replica, save_entry};
use crate::base::ids::NodeId;
use crate::cluster::Phase;
use crate::raft::consensus::Position;
use crate::raft::io::message::{LogPage, Message};
use crate::raft::io::writer::Writer;
use crate::raft::io::{Io, Purpose};
use crate::raft::split::layers::Stack;
use crate::raft::state::batch::Batch;
use crate::raft::state::layout::{decode_entries, log_span, split_key};
use crate::storage::PageLimits;
use bytes::Bytes;

const RESEND_US: u64 = 1_000_000;
/// The copy ends after this many requests without a response.
const ATTEMPT_COUNT_MAX: u32 = 5;

impl Replica {
    /// Starts reading the page of the log that ends with `end`.
    pub(crate) fn on_log_request(&self, io: &mut Io<'_, '_>, from: NodeId, end: Position) {
        let first = self.consensus.base().index + 1;
        if end.index < first {
            self.send_log_page(io, (from, end), Vec::new());
        } else if end.index <= self.visible.position.index && self.consensus.contains(end) {
            let bytes = PageLimits::bulk(io.shared.limits.rounded_page_bytes());
            let span = log_span(io.range, first, end.index + 1);
            let limits = PageLimits { is_reverse: true, ..bytes };
            Stack::new(&self.inherited, &self.resident).scan(
                io,
                Purpose::LogPage(from, end),
                span,
                limits,
            );
        }
    }

    pub(super) fn send_log_page(
        &self,
        io: &mut Io<'_, '_>,
        (to, end): (NodeId, Position),
        entries: Vec<(Bytes, Bytes)>,
    ) {
        let first = entries.first().and_then(|(key, _)| split_key(key));
        let base = first.and_then(|(index, _)| self.consensus.position(index.checked_sub(1)?));
        let version = (base == Some(self.consensus.base())).then_some(self.state.truncated_version);
        io.send(to, &Message::LogPage(LogPage { end, entries, base, version }));
    }

    pub(crate) fn on_log_page(&mut self, page: LogPage) {
        if let Some(backfill) = self.backfill.as_mut().filter(|it| it.end == page.end) {
            backfill.page = Some(page);
        }
    }

    /// Stores a page or requests the next. The writer must not be busy, so the copy cannot end
    /// before its last page is in the store.
    #[cold]
    pub(super) fn advance_backfill(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        let is_possible = !(self.is_leader() || self.state.lacks_data || io.shared.disk.is_full());
        let Some(mut backfill) = self.backfill.take().filter(|it| {
            is_possible
                && it.end == self.consensus.base()
                && it.attempt_count <= ATTEMPT_COUNT_MAX
                && it.copied_bytes / 2 < io.shared.limits.retained_log_bytes
        }) else {
            return;
        };
        let now_us = io.now_us();
        if let Some(page) = backfill.page.take() {
            let Some(base) = self.prepend(io, writer, &page) else { return };
            backfill.copied_bytes += page.entries.iter().map(|it| it.1.len() as u64).sum::<u64>();
            (backfill.end, backfill.attempt_count, backfill.next_us) = (base, 0, now_us);
            if io.placement().phase() == Phase::Copying && !io.cx.is_urgent_move(io.tablet) {
                io.cx.shared.moves().charge(now_us, &page.entries, 0);
                backfill.next_us += io.cx.shared.moves().delay_us(now_us);
                io.wake_after(backfill.next_us - now_us);
            }
        } else if now_us >= backfill.next_us {
            backfill.attempt_count += 1;
            backfill.next_us = now_us + RESEND_US;
            if let Some(leader) = self.remote_leader(io) {
                io.send(leader, &Message::LogRequest { end: backfill.end });
            }
        }
        self.backfill = Some(backfill);
    }

    /// Returns the new start of the log, or `None` if the page is empty or malformed.
    fn prepend(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        page: &LogPage,
    ) -> Option<Position> {
        let (base, entries) = (page.base?, decode_entries(&page.entries)?);
        self.consensus.prepend(base, &entries).then_some(())?;
        entries.iter().for_each(|entry| save_entry(io, writer, entry));
        let first =
            entries.iter().filter(|it| !it.is_config).find_map(|it| Batch::decode(&it.data));
        if let Some(version) = page.version.or(first.map(|batch| batch.version)) {
            self.state.truncated_version = version;
        }
        self.save_state(io, writer);
        Some(base)
    }
}
