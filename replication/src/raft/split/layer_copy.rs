//! Copies a replica's share of the expiry index and the receipts from its [layers].
//!
//! Those interleave with the replica's own keys, so a scan cannot read them in place. An expiry is
//! copied shortly before it is due. The rest is copied only before a snapshot needs it.
//!
//! [layers]: super::layers

use super::layers::Page;
use crate::base::ids::RangeId;
use crate::raft::io::writer::Writer;
use crate::raft::io::{Io, Purpose};
use crate::raft::state::layout::{self, Layer};
use crate::storage::{Change, PageLimits, StoreRequest};
use bytes::Bytes;

/// How long before its time an expiry is copied. This must exceed the interval of idle checks.
const LEAD_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug)]
enum Part {
    Expiries,
    Receipts,
}

#[derive(Debug, Default)]
pub(crate) struct LayerCopy {
    /// The id of the read in flight, and its source.
    reading: Option<(u64, RangeId, Part)>,
    /// The key of the last receipt that was copied.
    last_receipt: Bytes,
    /// The leader has yet to look at the copied expiries.
    pub(crate) has_new_expiries: bool,
}

/// Returns whether a scan of the group's data finds all that it has inherited.
pub(crate) fn is_complete(layers: &[Layer]) -> bool {
    layers.iter().all(|layer| layer.generations.is_empty() && layer.expiries_from.is_none())
}

impl LayerCopy {
    /// Starts reading the next page that is due, or any if a snapshot `needs_all`.
    pub(crate) fn advance(&mut self, io: &mut Io<'_, '_>, layers: &[Layer], needs_all: bool) {
        let horizon_ms = if needs_all { u64::MAX } else { io.wall_us() / 1000 + LEAD_MS };
        let expiries = layers.iter().find_map(|layer| {
            let span = layer.expiry_span()?;
            let is_due = layout::split_key(&span.start).is_none_or(|it| it.0 <= horizon_ms);
            is_due.then_some((layer.range, Part::Expiries, span))
        });
        let receipts = layers.iter().filter(|_| needs_all).find_map(|layer| {
            let (span, last) = (layer.receipt_span()?, &self.last_receipt);
            let rest = if span.contains(last) { span.after(last) } else { span };
            Some((layer.range, Part::Receipts, rest))
        });
        if let Some((source, part, span)) = expiries.or(receipts).filter(|_| self.reading.is_none())
        {
            let id = io.shared.next_id();
            self.reading = Some((id, source, part));
            let mut limits = PageLimits::bulk(io.shared.limits.rounded_page_bytes());
            if !needs_all {
                limits.count_max = PageLimits::SHORT_COUNT_MAX;
            }
            io.store(Purpose::LayerCopy(id), StoreRequest::Scan(io.state(), span, limits));
        }
    }

    /// Handles the result of the read `id`. Returns `None` if that has failed or is obsolete.
    /// Otherwise the caller must save `layers` in the same write.
    pub(crate) fn on_page(
        &mut self,
        io: &Io<'_, '_>,
        (writer, layers): (&mut Writer, &mut [Layer]),
        (id, page): (u64, Option<Page>),
    ) -> Option<()> {
        let (_, source, part) = self.reading.take_if(|reading| reading.0 == id)?;
        let (layer, (entries, is_last)) = (layers.iter_mut().find(|it| it.range == source)?, page?);
        let records = io.record_span();
        let is_needed = |(number, suffix): (u64, Bytes)| match part {
            Part::Expiries => records.contains(&suffix),
            Part::Receipts => layer.generations.contains(&number),
        };
        for (key, value) in &entries {
            if layout::split_key(key).is_some_and(is_needed) {
                writer.push(Change::Put(io.state(), layout::rekey(io.range, key), value.clone()));
            }
        }
        match (part, entries.last().filter(|_| !is_last)) {
            (Part::Expiries, last) => {
                layer.expiries_from = last.map(|(key, _)| [key, &[0][..]].concat().into());
                self.has_new_expiries = true;
            }
            (Part::Receipts, Some((key, _))) => self.last_receipt = Bytes::copy_from_slice(key),
            (Part::Receipts, None) => layer.generations.start = layer.generations.end,
        }
        Some(())
    }
}
