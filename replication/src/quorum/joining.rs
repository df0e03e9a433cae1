//! What other replicas send of writes and repairs, and what this one makes of it.

use super::Quorum;
use super::following::lead_to;
use super::message::{Records, Steps};
use super::replica::tablet_of;
use super::work::{Concern, Work};
use crate::base::ids::{Epoch, NodeId};
use crate::engine::EngineContext;
use crate::version::{Record, Watermark};
use bytes::Bytes;

impl Quorum {
    /// Who has sent the records and is told of the end.
    pub(super) fn sender(
        &self,
        scope: &EngineContext<'_>,
        (to, id): (NodeId, u64),
        records: &Records,
        is_blind: bool,
    ) -> Concern {
        let tablet = records.first().map(|(key, _)| tablet_of(scope, key));
        let has_lost = tablet.is_some_and(|tablet| self.recoveries.contains(tablet));
        Concern::Sender { to, id, tablet, is_blind, has_lost }
    }

    /// True if this node stores the key, and its sender knows the members.
    fn takes(&self, scope: &EngineContext<'_>, epoch: Epoch, key: &Bytes) -> bool {
        let tablet = tablet_of(scope, key);
        let is_member = scope.members(tablet).contains(scope.node);
        is_member && scope.is_current(tablet, epoch) && !self.recoveries.is_closed(tablet)
    }

    /// Records of another replica with their steps: they are looked into only if this one holds
    /// others than it did.
    pub(super) fn take_steps(
        &mut self,
        scope: &mut EngineContext<'_>,
        sender: Concern,
        epoch: Epoch,
        records: Records,
        steps: Steps,
        is_synced: bool,
    ) {
        if !lead_to(&records, &steps) {
            return self.take_records(scope, sender, epoch, records, is_synced, None);
        }
        if records.iter().all(|(key, _)| self.takes(scope, epoch, key)) {
            self.work(scope, sender, Work::Follow { records, steps, is_synced });
        }
    }

    /// Records of another replica.
    pub(super) fn take_records(
        &mut self,
        scope: &mut EngineContext<'_>,
        sender: Concern,
        epoch: Epoch,
        records: Records,
        is_synced: bool,
        floor: Option<Watermark>,
    ) {
        let mut decoded = Vec::with_capacity(records.len());
        for (key, encoded) in &records {
            if !self.takes(scope, epoch, key) {
                return;
            }
            decoded.push((key.clone(), Record::default()));
            let record = decoded.last_mut().map(|(_, record)| record.decode_in_place(encoded));
            if !matches!(record, Some(Ok(()))) {
                return;
            }
        }
        let floor = floor.unwrap_or_default();
        let work = Work::Join { records: decoded, encoded: records, floor, is_synced };
        self.work(scope, sender, work);
    }
}

/// What the coordinator of a blind write is to hear of: records that hold more than one value.
pub(super) fn contested(records: &[(Bytes, Record)]) -> Records {
    let contested = records.iter().filter(|(_, record)| record.siblings().len() > 1);
    contested.map(|(key, record)| (key.clone(), record.without_values().encode().into())).collect()
}
