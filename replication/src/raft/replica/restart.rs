//! Restarts a replica from a snapshot, or as the only voter after a recovery.

use super::election::Election;
use super::events::{Replica, save_entry};
use super::retention::Retention;
use super::snapshot::{Backfill, Download, Snapshot};
use crate::base::ids::Epoch;
use crate::cluster::{Feature, Phase};
use crate::raft::consensus::Position;
use crate::raft::consensus::config::Config;
use crate::raft::io::Io;
use crate::raft::io::message::SnapshotPage;
use crate::raft::io::writer::Writer;
use crate::raft::state::history::SKIPPED_TERM_COUNT;
use crate::raft::state::layout;
use crate::raft::state::resident::Resident;
use crate::request::Version;
use crate::storage::Change;

const REPORT_INTERVAL_US: u64 = 500_000;

impl Replica {
    pub(crate) fn on_page(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer, page: SnapshotPage) {
        let Some(min_position) = self.snapshot_start() else { return };
        let target = (&mut *writer, &mut self.resident);
        let is_accepted = !self.is_frozen
            && self.leadership.is_none()
            && self.tail.as_ref().is_none_or(|tail| tail.end.is_none())
            && self
                .download
                .as_mut()
                .is_some_and(|it| it.on_page(io, target, page, min_position, self.has_records));
        self.has_records |= is_accepted;
        if is_accepted && !self.inherited.is_empty() {
            self.drop_layers(io, writer);
        }
        if is_accepted && !self.state.lacks_data {
            self.state.lacks_data = true;
            self.save_state(io, writer);
            self.save_applied(io, writer);
            self.watchers.abandon(io);
        }
    }

    /// Returns the entry from which this replica needs a snapshot, or `None` if it needs none.
    #[inline]
    pub(super) fn snapshot_start(&self) -> Option<Position> {
        let missed = self.missed_start.filter(|start| {
            start.index > self.consensus.committed() && !self.consensus.contains(*start)
        });
        let start = missed.unwrap_or(self.applied.position);
        (missed.is_some() || self.state.lacks_data || self.is_corrupt).then_some(start)
    }

    #[cold]
    pub(super) fn advance_download(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        let Some(min_position) = self.snapshot_start() else {
            self.missed_start = None;
            return self.end_download(io);
        };
        // A snapshot would use up the reserve.
        if writer.error().is_some() || io.shared.disk.is_full() || self.is_frozen {
            return self.download.iter_mut().for_each(|download| download.suspend(io));
        }
        if !writer.is_idle() {
            return;
        }
        let is_repair = !self.state.lacks_data && min_position == self.applied.position;
        let is_due = !is_repair || self.repair_backoff.allows_repair(io.now_us());
        let source = self.remote_leader(io).filter(|_| is_due);
        let download =
            self.download.get_or_insert_with(|| Download::new(io, !self.state.lacks_data));
        if download.write_records(io, writer) {
            return;
        }
        match download.take_snapshot() {
            Some(snapshot) => self.install(io, writer, snapshot),
            None => download.request_page(io, writer, source, min_position, is_repair),
        }
    }

    pub(super) fn end_download(&mut self, io: &mut Io<'_, '_>) {
        if self.download.take().is_some() {
            io.shared.copying.remove(&io.range);
        }
    }

    fn install(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer, snapshot: Snapshot) {
        io.shared.counters.snapshots += 1;
        let Snapshot { applied, config, consistent_index } = snapshot;
        let position = applied.position;
        self.consensus.restart(&config, position.term, position, true);
        (self.state.config, self.state.consistent_index) = (config, consistent_index);
        (self.applied, self.state.truncated_version) = (applied, applied.version);
        (self.retention, self.generation_since_us) = (Retention::default(), io.now_us());
        if std::mem::take(&mut self.is_corrupt) {
            self.repair_backoff.on_repaired(io.now_us());
        }
        self.backfill =
            io.cx.cluster.allows(Feature::ChangeStreams).then(|| Box::new(Backfill::new(applied)));
        // The store discards a corrupt block only once range deletes cover it. The same atomic
        // write restores the votes and the entries after the snapshot.
        writer.push(Change::DeleteSpan(io.state(), layout::consensus_span(io.range)));
        self.consensus.entries().for_each(|entry| save_entry(io, writer, entry));
        self.save_applied(io, writer);
        self.finish_restart(io, writer);
    }

    /// Makes this replica the only voter, with the data and the log that it has.
    pub(crate) fn recover(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer, epoch: Epoch) {
        io.shared.counters.recoveries += 1;
        self.inherited.stale = None;
        self.state.config = Config::of_voters(epoch, [self.consensus.id()]);
        // The rest of a snapshot's entries is lost, but the sole voter commits its whole log.
        if !self.is_consistent() {
            self.state.consistent_index = self.consensus.stored_last_index();
            // The snapshot may have brought receipts of the lost entries.
            self.applied.note_receipt();
            self.save_applied(io, writer);
        }
        if self.resident.is_corrupt {
            self.resident = Resident::default();
            writer.push(Change::DeleteSpan(io.state(), layout::resident_span(io.range)));
            let changes = layout::changes_span(io.range, Version(0), Version(u64::MAX));
            writer.push(Change::DeleteSpan(io.state(), changes));
        }
        let term = self.consensus.term() + SKIPPED_TERM_COUNT;
        self.consensus.restart(&self.state.config, term, self.applied.position, false);
        self.finish_restart(io, writer);
    }

    fn finish_restart(&mut self, io: &mut Io<'_, '_>, writer: &mut Writer) {
        (self.state.lacks_data, self.has_records, self.missed_start) = (false, true, None);
        self.end_download(io);
        self.update_leadership(io, writer);
        self.election = Election::new(self.consensus.term());
        writer.drop_held();
        self.save_state(io, writer);
        self.stored_term = (self.consensus.term(), writer.require_sync());
    }

    /// Reports that this replica is a learner with all data, if a move waits for that. Returns
    /// whether one does.
    #[inline(never)]
    pub(super) fn report_copied(&mut self, io: &mut Io<'_, '_>) -> bool {
        let tablet = io.placement();
        let is_awaited =
            tablet.phase() == Phase::Copying && tablet.copying().any(|it| it == io.cx.node);
        if is_awaited
            && self.is_consistent()
            && self.backfill.is_none()
            && self.state.config.contains(self.consensus.id())
            && io.now_us() >= self.next_report_us
        {
            self.next_report_us = io.now_us() + REPORT_INTERVAL_US;
            io.report(io.cx.node, tablet.members().since);
        }
        is_awaited
    }
}
