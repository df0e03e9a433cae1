//! Stores the records that peers send for writes and repairs, and acknowledges them.

use super::fast_path;
use super::job::{Job, JobOwner, Merge, Remainder, Sender};
use super::local::Replica;
use crate::base::bulk_buffer::weight_of;
use crate::base::ids::{Epoch, NodeId};
use crate::protocol::EngineContext;
use crate::quorum::io::Io;
use crate::quorum::message::{Message, Records, StoreStatus, Transitions};
use crate::quorum::records::tablet_of;
use crate::version::{Record, RecordView, Watermark};
use bytes::Bytes;

/// The fields of a `Replicate` or `ReplicateIf` message.
#[derive(Debug)]
pub(crate) struct IncomingRecords {
    pub(crate) id: u64,
    pub(crate) records: Records,
    /// Present for `ReplicateIf`.
    pub(crate) transitions: Option<Transitions>,
    pub(crate) watermark: Option<Watermark>,
    pub(crate) is_synced: bool,
    pub(crate) is_blind: bool,
}

/// Starts the job that stores a peer's records.
///
/// Drops the message if it is malformed, if this node does not replicate a key or has closed its
/// tablet, if the sender used an outdated replica set, or if too many records wait for the store.
/// The sender then repeats it, or stores hints.
#[inline]
pub(crate) fn accept(
    io: &mut Io<'_, '_>,
    replica: &mut Replica,
    from: NodeId,
    epoch: Epoch,
    incoming: IncomingRecords,
) {
    let IncomingRecords { id, mut records, transitions, watermark, is_synced, is_blind } = incoming;
    let weights = records.iter().map(weight_of);
    let Some(charge) = io.cx.budgets.received.try_charge(weights.sum()) else { return };
    let mut tablets = records.iter().map(|(key, _)| tablet_of(io.cx, key));
    let remainder = tablets.find(|tablet| !io.cx.owns(*tablet)).map(|tablet| {
        let (own, others) =
            records.drain(..).partition(|(key, _)| io.cx.owns(tablet_of(io.cx, key)));
        records = own;
        let watermark = watermark.clone();
        let message = Message::Replicate { id, records: others, is_synced, watermark, is_blind };
        Box::new(Remainder { tablet, epoch, message })
    });
    // The shards share the WAL, so the sync of the last one covers all.
    let is_synced = is_synced && remainder.is_none();
    let is_acceptable = |(key, _): &(Bytes, Bytes)| {
        let tablet = tablet_of(io.cx, key);
        io.cx.members(tablet).contains(io.cx.node)
            && io.cx.is_current(tablet, epoch)
            && !replica.tablets.is_closed(tablet)
    };
    if !records.iter().all(is_acceptable) {
        return;
    }
    // Only exchanges send a watermark, and they do not serve a client.
    if watermark.is_none() {
        let mut traffic = io.cx.traffic();
        records.iter().for_each(|(key, record)| traffic.record(key, record.len()));
    }
    let tablet = records.first().map(|(key, _)| tablet_of(io.cx, key));
    let was_rebuilding = tablet.is_some_and(|tablet| replica.tablets.is_rebuilding(tablet));
    let sender = Sender { node: from, request_id: id, tablet, is_blind, was_rebuilding };
    let is_small = || !records.iter().any(|(_, record)| replica.heads.is_large(record));
    let is_one_value = || matches!(&records[..], [(_, it)] if RecordView::parse(it, 0).is_some());
    let job = match transitions.filter(|_| remainder.is_none()) {
        Some(transitions) if is_small() && fast_path::is_valid(&records, &transitions) => {
            Job::StoreIf { records, transitions, is_synced }
        }
        None if watermark.is_none() && is_one_value() => Job::Repeat { records, is_synced },
        _ => {
            let mut decoded = Vec::with_capacity(records.len());
            for (key, encoded) in &records {
                decoded.push((key.clone(), Record::default()));
                if decoded
                    .last_mut()
                    .is_none_or(|(_, record)| record.decode_in_place(encoded).is_err())
                {
                    return;
                }
            }
            let watermark = watermark.unwrap_or_default();
            Merge { records: decoded, encoded: records, watermark, is_synced }.into()
        }
    };
    let job_id = replica.enqueue(io, JobOwner::Peer(sender), job, Some(charge));
    if let Some(remainder) = remainder {
        replica.remainders.insert(job_id, remainder);
    }
}

/// Sends the result of a job to the peer that sent its records, or passes the remaining ones on.
pub(crate) fn acknowledge(
    cx: &mut EngineContext<'_>,
    replica: &mut Replica,
    (job_id, sender): (u64, Sender),
    status: StoreStatus,
    records: &[(Bytes, Record)],
) {
    if let Some(remainder) = replica.remainders.remove(&job_id)
        && status.is_stored()
    {
        let Remainder { tablet, epoch, message } = *remainder;
        return cx.pass_on(tablet, (sender.node, epoch), &message.encode());
    }
    let is_incomplete = sender.was_rebuilding
        || sender.tablet.is_some_and(|tablet| replica.tablets.is_rebuilding(tablet));
    let lists_siblings = sender.is_blind && !records.is_empty();
    let siblings = || if lists_siblings { records_with_siblings(records) } else { Records::new() };
    let siblings = (!is_incomplete).then(siblings);
    replica.acks.send(cx, (sender.node, sender.request_id), status, siblings.as_ref());
}

/// Returns the records that have several siblings (concurrent values), with the values removed.
pub(crate) fn records_with_siblings(records: &[(Bytes, Record)]) -> Records {
    let conflicting = records.iter().filter(|(_, record)| record.siblings().len() > 1);
    conflicting
        .map(|(key, record)| (key.clone(), record.without_values().encode().into()))
        .collect()
}
