//! Copies a group's data from its leader, page by page, while writes continue.
//!
//! The pages come from different moments, so the copy is *fuzzy*. It counts as the state at the
//! first page, and is consistent once the log has been replayed up to the state at the last page.
//! A replica keeps its votes and its log during a copy, but acknowledges no entries. It deletes its
//! old data only when the first page has arrived.

use super::links;
use super::machine::index_expiry;
use crate::base::bulk_buffer::BulkBuffer;
use crate::base::ids::NodeId;
use crate::base::planted::{Bug, planted};
use crate::cluster::Phase;
use crate::raft::consensus::Position;
use crate::raft::consensus::config::Config;
use crate::raft::io::message::{LogPage, Message, PageRequest, SnapshotCursor, SnapshotPage};
use crate::raft::io::writer::Writer;
use crate::raft::io::{Io, Purpose};
use crate::raft::split::layers::Stack;
use crate::raft::state::batch::Batch;
use crate::raft::state::layout::{Applied, ReplicaState, data_span, is_changes_key};
use crate::raft::state::resident::Resident;
use crate::request::Version;
use crate::storage::{Change, ColumnFamily, PageLimits, Span, StoreRequest};
use bytes::Bytes;

/// The number of tablets of one engine that request pages at a time.
const COPY_COUNT_MAX: usize = 4;
const PAGE_TIMEOUT_US: u64 = 1_000_000;
/// How often a copy that waits for a buffer tries again.
const BUFFER_WAIT_US: u64 = 20_000;

/// Returns the column family and the remaining keys of the part of the data that `cursor` is in.
fn remainder(io: &Io<'_, '_>, cursor: &SnapshotCursor) -> (ColumnFamily, Span) {
    let (family, span) = match cursor.is_in_records {
        true => (io.records(), io.record_span()),
        false => (io.state(), data_span(io.range)),
    };
    (family, Span { start: span.start.max(cursor.start.clone()), end: span.end })
}

/// Starts reading a page for `to`. The store must hold exactly the entries up to `applied`.
pub(super) fn read_page(
    io: &mut Io<'_, '_>,
    to: NodeId,
    request: &PageRequest,
    (state, applied, stack): (&ReplicaState, Applied, Stack<'_>),
) {
    let (family, span) = remainder(io, &request.cursor);
    if span.contains(&span.start) {
        let bytes_max = request.bytes_max.min(io.shared.limits.page_bytes) as usize;
        let (id, config, entries) = (request.id, state.config.clone(), Vec::new());
        let end_index = applied.position.index.max(state.consistent_index);
        let page =
            Box::new(SnapshotPage { id, applied, config, end_index, entries, is_last: false });
        let is_shared = !request.cursor.is_in_records && io.parent().is_some();
        let (purpose, limits) = (Purpose::Page(to, page, is_shared), PageLimits::bulk(bytes_max));
        match request.cursor.is_in_records {
            true => io.store(purpose, StoreRequest::Scan(family, span, limits)),
            false => links::scan(io, stack, purpose, span, limits),
        }
    }
}

/// Removes the changes of other tablets, from before a split, from a page of the group's state. The
/// last key stays, because the next page continues after it.
pub(super) fn keep_own_changes(io: &Io<'_, '_>, entries: &mut Vec<(Bytes, Bytes)>) {
    let (records, last) = (io.record_span(), entries.last().map(|(key, _)| key.clone()));
    entries.retain_mut(|(key, value)| {
        let Some(batch) = is_changes_key(key).then_some(&*value).and_then(Batch::decode) else {
            return true;
        };
        let mut own = Vec::new();
        let has_writes = batch.put_some_changes(&mut own, |key| records.contains(key));
        *value = own.into();
        has_writes || Some(&*key) == last.as_ref()
    });
}

/// A copy in progress.
#[derive(Debug)]
pub(super) struct Download {
    /// The source's state at the first page.
    start: Option<(Applied, Config)>,
    end_index: u64,
    /// `None` after the last page.
    cursor: Option<SnapshotCursor>,
    /// The id of the requests for the page at the cursor.
    id: u64,
    /// When the request in flight was sent, and the bytes that the throttle has charged for it.
    in_flight: Option<(u64, u32)>,
    last_page_us: u64,
    /// No request is sent before this time.
    paused_until_us: u64,
    /// The records that have arrived, and are not being written yet.
    buffer: BulkBuffer,
    /// The replica had complete data, and has fallen behind the leader's log. If a throttled copy
    /// has caused that, another one would too.
    is_urgent: bool,
}

/// The progress of the [copy of the log](super::backfill) that follows a snapshot.
#[derive(Debug)]
pub(super) struct Backfill {
    /// The version of the snapshot. Other replicas serve the watches from before it.
    pub(super) version: Version,
    /// The last entry of the next page.
    pub(super) end: Position,
    pub(super) page: Option<LogPage>,
    pub(super) copied_bytes: u64,
    pub(super) attempt_count: u32,
    pub(super) next_us: u64,
}

impl Backfill {
    pub(super) fn new(Applied { position: end, version, .. }: Applied) -> Backfill {
        Backfill { version, end, page: None, copied_bytes: 0, attempt_count: 0, next_us: 0 }
    }
}

/// A complete copy.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) applied: Applied,
    pub(super) config: Config,
    pub(super) consistent_index: u64,
}

impl Download {
    pub(super) fn new(io: &mut Io<'_, '_>, is_urgent: bool) -> Download {
        Download {
            start: None,
            end_index: 0,
            cursor: Some(SnapshotCursor { is_in_records: true, start: Bytes::new() }),
            id: io.shared.next_id(),
            in_flight: None,
            last_page_us: 0,
            paused_until_us: 0,
            buffer: BulkBuffer::default(),
            is_urgent,
        }
    }

    /// Returns whether the copy counts against the limit on moves. A voter must catch up faster
    /// than its group writes.
    fn is_throttled(&self, io: &Io<'_, '_>) -> bool {
        io.placement().phase() == Phase::Copying
            && !io.cx.is_urgent_move(io.tablet)
            && !(self.is_urgent && io.cx.shared.moves().is_automatic())
    }

    /// Returns the snapshot once all pages have arrived.
    pub(super) fn take_snapshot(&mut self) -> Option<Snapshot> {
        let (applied, config) = self.start.take_if(|_| self.cursor.is_none())?;
        Some(Snapshot { applied, config, consistent_index: self.end_index })
    }

    /// Requests the next page from `source` if that is due. A new copy must start at `min_position`
    /// or later. Any replica can continue a copy, because all apply the same log. The `writer` must
    /// be idle.
    pub(super) fn request_page(
        &mut self,
        io: &mut Io<'_, '_>,
        writer: &mut Writer,
        source: Option<NodeId>,
        min_position: Position,
        is_repair: bool,
    ) {
        let now_us = io.now_us();
        if self.in_flight.is_none() {
            self.buffer.release();
        }
        let timeout_us = PAGE_TIMEOUT_US + 2 * self.last_page_us;
        if self.in_flight.take_if(|(sent_us, _)| now_us >= *sent_us + timeout_us).is_some() {
            self.end_turn(io, writer);
            self.paused_until_us = now_us + PAGE_TIMEOUT_US / 5;
        }
        let (Some(source), Some(cursor)) = (source, &self.cursor) else {
            return self.end_turn(io, writer);
        };
        // A copy holds a buffer only with a turn or a request, so waiting cannot deadlock.
        let has_turn =
            io.shared.copying.len() < COPY_COUNT_MAX || io.shared.copying.contains(&io.range);
        if self.in_flight.is_some() || now_us < self.paused_until_us || !has_turn {
            return;
        }
        io.shared.copying.insert(io.range);
        let (is_throttled, limits) = (self.is_throttled(io), &io.cx.budgets.bulk_loads);
        let is_limited = is_throttled && io.cx.shared.moves().is_limited();
        // The first page fixes the position of the copy, so no long wait may follow it.
        let needs_buffer = !self.buffer.is_empty() || is_limited && self.start.is_none();
        if needs_buffer && !self.buffer.reserve(limits, is_limited) {
            if is_limited && self.start.is_some() {
                return writer.add_records(io, self.buffer.take_all());
            }
            self.paused_until_us = now_us + BUFFER_WAIT_US;
            return io.wake_after(BUFFER_WAIT_US);
        }
        let mut reserved_bytes = 0;
        if is_throttled {
            let delay_us = io.cx.shared.moves().delay_us(now_us);
            if delay_us > 0 {
                self.paused_until_us = now_us + delay_us;
                return io.wake_after(delay_us);
            }
            reserved_bytes = io.cx.shared.moves().reserve_page(now_us, self.last_page_us);
        }
        self.in_flight = Some((now_us, reserved_bytes));
        let request = PageRequest {
            id: self.id,
            cursor: cursor.clone(),
            min_position: self.start.as_ref().map_or(min_position, |start| start.0.position),
            bytes_max: if reserved_bytes > 0 { reserved_bytes } else { u32::MAX },
            is_repair,
        };
        io.send(source, &Message::PageRequest(request));
    }

    /// Leaves the turn and the memory to another tablet.
    fn end_turn(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        io.shared.copying.remove(&io.range);
        writer.add_records(io, self.buffer.take_all());
    }

    /// Like [`Download::end_turn`], for a replica that cannot write. The collected records will be
    /// fetched again.
    pub(super) fn suspend(&mut self, io: &mut Io<'_, '_>) {
        io.shared.copying.remove(&io.range);
        if let Some((start, _)) = self.buffer.take_all().into_iter().next() {
            self.cursor = Some(SnapshotCursor { is_in_records: true, start });
        }
        (self.id, self.in_flight) = (io.shared.next_id(), None);
        self.buffer.release();
    }

    /// Collects a page. Returns false if it is not the expected one.
    pub(super) fn on_page(
        &mut self,
        io: &mut Io<'_, '_>,
        (writer, resident): (&mut Writer, &mut Resident),
        page: SnapshotPage,
        min_position: Position,
        has_records: bool,
    ) -> bool {
        let Some(cursor) = self.cursor.as_ref().filter(|_| page.id == self.id) else {
            return false;
        };
        let ((family, span), is_in_records) = (remainder(io, cursor), cursor.is_in_records);
        let SnapshotPage { applied, config, end_index, entries, is_last, .. } = page;
        let is_valid = entries.iter().all(|(key, _)| span.contains(key))
            && entries.is_sorted_by(|a, b| a.0 < b.0)
            && (self.start.is_some()
                || applied.position.index >= min_position.index && config.is_valid());
        if !is_valid {
            return false;
        }
        if self.start.is_none() {
            // The store cannot load records while a range delete is in its memtables.
            if has_records {
                let parent = io.parent().filter(|_| planted(Bug::SplitSnapshotErasesSibling));
                let parent = parent.and_then(|parent| io.cx.keyspace().ranges().locate(parent));
                let (tablets, tablet) = parent.unwrap_or(io.origin());
                writer.push(Change::DeleteSpan(io.records(), Span::tablet(tablets, tablet)));
            }
            // The installation deletes the rest of the state span, without leaving a gap.
            let data = Span { start: data_span(io.range).start, ..io.state_span() };
            writer.push(Change::DeleteSpan(io.state(), data));
            *resident = Resident::default();
            self.start = Some((applied, config));
        }
        self.end_index = self.end_index.max(end_index);
        self.cursor = match entries.last().filter(|_| !is_last) {
            Some((key, _)) => Some(SnapshotCursor { is_in_records, start: span.after(key).start }),
            None if is_in_records && !planted(Bug::RaftSnapshotOmitsReceipts) => {
                Some(SnapshotCursor { is_in_records: false, start: Bytes::new() })
            }
            None => None,
        };
        self.id = io.shared.next_id();
        if let Some((sent_us, reserved_bytes)) = self.in_flight.take() {
            self.last_page_us = io.now_us() - sent_us;
            if reserved_bytes > 0 {
                io.cx.shared.moves().charge(io.now_us(), &entries, reserved_bytes);
            }
        }
        if is_in_records {
            // The index follows the records, but a recovery may keep an incomplete copy.
            entries.iter().for_each(|(key, record)| index_expiry(io, writer, key, record));
            self.buffer.extend(entries);
        } else {
            resident.load(&entries);
            entries
                .into_iter()
                .for_each(|(key, value)| writer.push(Change::Put(family, key, value)));
        }
        true
    }

    /// Starts writing the collected records if they are due, and returns whether they were. The
    /// `writer` must be idle.
    pub(super) fn write_records(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) -> bool {
        let records = match self.cursor.as_ref().is_some_and(|cursor| cursor.is_in_records) {
            true => self.buffer.take_full(&io.cx.budgets.bulk_loads).unwrap_or_default(),
            false => self.buffer.take_all(),
        };
        let is_due = !records.is_empty();
        writer.add_records(io, records);
        is_due
    }
}
