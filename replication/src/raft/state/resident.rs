//! The *resident* part of a group's data, which every replica also keeps in memory: its open
//! transactions, the state of its change stream, and the breaks in its history.
//!
//! Each item is the postcard encoding of one value in a [`Slot`]. This is a stored format.

use super::commit::Intent;
use super::history::History;
use super::layout::{Slot, split_slot_key};
use super::stream::Stream;
use crate::base::coding::put_postcard;
use crate::base::planted::{Bug, planted};
use crate::request::Version;
use bytes::Bytes;
use std::collections::BTreeMap;

fn encode(value: &impl serde::Serialize) -> Bytes {
    let mut item = Vec::new();
    put_postcard(&mut item, value);
    item.into()
}

/// Assigns the slots of one kind. It reuses them, so that they leave few tombstones in the store.
#[derive(Debug)]
pub(crate) struct FreeSlots {
    released: Vec<Slot>,
    next: Slot,
}

impl FreeSlots {
    pub(crate) fn new(resident: &Resident, first: Slot) -> FreeSlots {
        let next = resident.of_kind(first).last().map_or(first, |(last, _)| Slot(last.0 + 1));
        FreeSlots { released: Vec::new(), next }
    }

    pub(crate) fn take(&mut self) -> Slot {
        self.released.pop().unwrap_or_else(|| {
            self.next.0 += 1;
            Slot(self.next.0 - 1)
        })
    }

    pub(crate) fn release(&mut self, slot: Slot) {
        self.released.push(slot);
    }
}

/// A copy of the items in the store, including those whose write has been queued.
#[derive(Debug, Default)]
pub(crate) struct Resident {
    pub(crate) history: History,
    pub(crate) stream: Stream,
    /// Followers rarely read these, so they stay encoded.
    transactions: BTreeMap<Slot, Bytes>,
    transacted_until: Version,
    /// The version of the last batch that has deleted an item since the replica was opened.
    pub(crate) cleared_version: Version,
    /// Some items are unreadable, so any key may be locked.
    pub(crate) is_corrupt: bool,
}

impl Resident {
    pub(crate) fn set(&mut self, slot: Slot, value: &Bytes) {
        let decoded = match slot {
            Slot::HISTORY => postcard::from_bytes(value).map(|it| self.history = it),
            Slot::STREAM => postcard::from_bytes(value).map(|it| self.stream = it),
            Slot::TRANSACTED_UNTIL => {
                postcard::from_bytes(value).map(|it| self.transacted_until = it)
            }
            // `value` shares the buffer of many messages.
            _ => return drop(self.transactions.insert(slot, Bytes::copy_from_slice(value))),
        };
        self.is_corrupt |= decoded.is_err();
    }

    pub(crate) fn clear(&mut self, slot: Slot) {
        self.transactions.remove(&slot);
    }

    /// Records that a batch with `version` changes an intent or a decision. Returns the new item of
    /// [`Slot::TRANSACTED_UNTIL`], which is rounded up so that there rarely is one.
    pub(crate) fn note_transaction(&mut self, version: Version) -> Option<Bytes> {
        (version > self.transacted_until).then(|| {
            self.transacted_until = Version(version.0 | ((1 << 20) - 1));
            encode(&self.transacted_until)
        })
    }

    /// Returns the items with which the children of a group start, if it ends at `version`. The
    /// last entry has set the history and the stream.
    pub(crate) fn bequeath(&self, version: Version) -> Vec<(Slot, Bytes)> {
        let mut items =
            vec![(Slot::HISTORY, encode(&self.history)), (Slot::STREAM, encode(&self.stream))];
        let until = if self.is_corrupt { version } else { self.transacted_until };
        items.extend((until > Version(0)).then(|| (Slot::TRANSACTED_UNTIL, encode(&until))));
        items
    }

    /// Adds the items among these entries of the group's state.
    pub(crate) fn load(&mut self, entries: &[(Bytes, Bytes)]) {
        for (key, value) in entries {
            let is_kept = |it: &Slot| *it < Slot::INTENTS || !planted(Bug::TxnStateNotLoaded);
            if let Some(slot) = split_slot_key(key).filter(is_kept) {
                self.set(slot, value);
            }
        }
    }

    /// Returns the items of the kind that starts at `first`.
    pub(crate) fn of_kind(&self, first: Slot) -> impl Iterator<Item = (Slot, &Bytes)> {
        self.transactions.range(first..Slot(first.0 + (1 << 32))).map(|(slot, it)| (*slot, it))
    }

    #[inline]
    pub(crate) fn has_transactions(&self) -> bool {
        !self.transactions.is_empty()
    }

    /// Returns the slot and the version of an intent up to `horizon` that may write a key for which
    /// `is_read` holds.
    pub(crate) fn find_intent(
        &self,
        horizon: Version,
        is_read: impl Fn(&[u8]) -> bool,
    ) -> Option<(Slot, Version)> {
        self.of_kind(Slot::INTENTS).find_map(|(slot, bytes)| {
            let Intent { version, keys, .. } = postcard::from_bytes::<Intent<&[u8]>>(bytes).ok()?;
            let blocks = version <= horizon && keys.iter().any(|it| it.writes && is_read(it.key));
            blocks.then_some((slot, version))
        })
    }

    /// Returns whether a result of [`Resident::find_intent`] is still unresolved.
    pub(crate) fn has_intent(&self, (slot, version): (Slot, Version)) -> bool {
        self.transactions.get(&slot).is_some_and(|it| postcard::from_bytes(it) == Ok(version))
    }
}
