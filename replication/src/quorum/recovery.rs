//! A replica that finds damaged records begins its tablet anew, out of the others.
//!
//! A record that cannot be read may have been the only one with a write that this replica has
//! acknowledged, or have held deletions of values that others still have; so it cannot be replaced
//! by whatever some other replica holds, and least of all be taken for absent. The replica drops
//! the whole tablet, ends its life (its dots may be known elsewhere and not here any more), and
//! copies from so many others that every acknowledged write is among what they have: of n replicas
//! n - majority + 1. Until then it takes writes, but answers no read and no exchange, and
//! coordinates nothing. It remembers that across restarts.
//!
//! Ganesan and others found a single damaged block to lose or spread wrong data in eight of eight
//! systems ("Redundancy Does Not Imply Fault Tolerance", FAST 2017).
//!
//! Where there is no other replica nothing is dropped, and requests say what is wrong.

use super::{Purpose, Quorum, saved};
use crate::base::ids::TabletId;
use crate::base::planted::{Bug, planted};
use crate::engine::EngineContext;
use crate::store::{Call, Change, LEAVES_PER_TABLET, Leaf, Reply, Span, StoreError, Table};
use crate::version::Watermark;
use bytes::Bytes;
use std::collections::BTreeMap;

/// After a store that could not drop a tablet.
const RETRY_US: u64 = 500_000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stage {
    /// Waits for work on the tablet to end. Nothing new is taken.
    Closing,
    /// The store drops it.
    Dropping,
    /// It is copied: see `transfer`.
    Copying,
}

/// Tablets that begin anew.
#[derive(Debug, Default)]
pub(super) struct Recoveries {
    tablets: BTreeMap<TabletId, Stage>,
    /// After a store that could not drop one.
    next_us: u64,
}

impl Recoveries {
    /// True if what is stored of the tablet is not to be believed.
    pub(super) fn contains(&self, tablet: TabletId) -> bool {
        self.tablets.contains_key(&tablet)
    }

    /// True if writes of the tablet cannot be taken now.
    pub(super) fn is_closed(&self, tablet: TabletId) -> bool {
        matches!(self.tablets.get(&tablet), Some(Stage::Closing | Stage::Dropping))
    }

    /// True if the tablet is to be copied from the others.
    pub(super) fn is_copying(&self, tablet: TabletId) -> bool {
        self.tablets.get(&tablet) == Some(&Stage::Copying)
    }
}

impl Quorum {
    /// The store has said that records of this tablet are damaged.
    pub(super) fn damaged(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        let others = scope.members(tablet).read.iter().filter(|node| **node != scope.node).count();
        if others > 0 && !self.recoveries.is_closed(tablet) {
            self.recoveries.tablets.insert(tablet, Stage::Closing);
            self.look_at_direct_reads(scope);
            // Whatever was to be proven of this replica is not true any more.
            self.transfers.begin_anew(tablet);
            self.rounds.forget(tablet);
            self.fail_exchanges(tablet);
            self.counts.recoveries += 1;
        }
    }

    pub(super) fn sweep_recoveries(&mut self, scope: &mut EngineContext<'_>) {
        let tablets = scope.keyspace().settings().tablets;
        // Of a tablet that lives elsewhere nothing is to be copied.
        let elsewhere = self.recoveries.tablets.iter().find(|(tablet, stage)| {
            **stage == Stage::Copying && !scope.members(**tablet).contains(scope.node)
        });
        if let Some(tablet) = elsewhere.map(|(tablet, _)| *tablet) {
            self.recovered(scope, tablet);
        }
        if self.recoveries.next_us > scope.now.steady_us {
            return;
        }
        let idle = self.recoveries.tablets.iter_mut().filter(|(tablet, stage)| {
            **stage == Stage::Closing && !self.replica.is_busy(&Span::tablet(tablets, **tablet))
        });
        let idle: Vec<TabletId> = idle
            .map(|(tablet, stage)| {
                *stage = Stage::Dropping;
                *tablet
            })
            .collect();
        for tablet in idle {
            if !planted(Bug::IncarnationNotRenewed) {
                scope.identity.end();
            }
            self.lose_writes(scope, tablet);
            let reads = self.reads.values_mut().filter(|reading| reading.tablet() == tablet);
            reads.for_each(|reading| reading.lose(scope.node));
            let mut changes = self.drop_tablet(scope, tablet);
            let mark = saved::recovery(scope.id, tablet);
            changes.push(Change::Put(Table::System, mark, Bytes::new()));
            let call = Call::Write { changes, is_synced: true };
            self.ask_store(scope, Purpose::Dropped(tablet), call);
        }
    }

    pub(super) fn tablet_dropped(
        &mut self,
        scope: &mut EngineContext<'_>,
        tablet: TabletId,
        reply: Result<Reply, StoreError>,
    ) {
        if reply.is_err() {
            self.recoveries.next_us = scope.now.steady_us + RETRY_US;
        }
        let stage = if reply.is_ok() { Stage::Copying } else { Stage::Closing };
        self.recoveries.tablets.insert(tablet, stage);
        if stage == Stage::Copying {
            self.regain_writes(scope, tablet);
        }
        self.look_for_transfers(scope);
    }

    /// Everything that the others have is here, and on the device.
    pub(super) fn recovered(&mut self, scope: &mut EngineContext<'_>, tablet: TabletId) {
        self.recoveries.tablets.remove(&tablet);
        self.look_at_direct_reads(scope);
        let changes = vec![Change::Delete(Table::System, saved::recovery(scope.id, tablet))];
        // If this is lost with the power, the tablet is copied once more.
        self.ask_store(scope, Purpose::Nobody, Call::Write { changes, is_synced: false });
        self.look_for_transfers(scope);
    }

    /// At the start: tablets that had not come to the end of it.
    pub(super) fn load_recoveries(
        &mut self,
        scope: &mut EngineContext<'_>,
        reply: Result<Reply, StoreError>,
    ) {
        let Ok(Reply::Page { entries, .. }) = reply else {
            return self.unread.push(Purpose::Recoveries);
        };
        let marks = entries.iter().filter_map(|(key, _)| saved::tablet_of(key));
        self.recoveries.tablets = marks.map(|tablet| (tablet, Stage::Copying)).collect();
        self.load_ended(scope);
        self.look_for_transfers(scope);
    }

    /// Forgets everything about a tablet; the changes that do so in the store.
    pub(super) fn drop_tablet(
        &mut self,
        scope: &EngineContext<'_>,
        tablet: TabletId,
    ) -> Vec<Change> {
        self.replica.floors.remove(&tablet.0.into());
        let span = Span::tablet(scope.keyspace().settings().tablets, tablet);
        let first = Leaf::first(tablet);
        let end = Leaf(first.0 + LEAVES_PER_TABLET).stored();
        let leaves = Span { start: first.stored(), end: Some(end) };
        vec![
            Change::DeleteSpan(Table::Records(scope.id), span.clone()),
            Change::DeleteSpan(Table::Graves(scope.id), span),
            Change::DeleteSpan(Table::Sums(scope.id), leaves),
            saved::floor(scope.id, tablet, &Watermark::NONE),
        ]
    }
}
