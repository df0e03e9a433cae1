//! Reads that any thread can serve from the local store, bypassing the node's event loop.
//!
//! This is possible when one replica satisfies the level: at `ONE`, or when the key's tablet (token
//! range) has no other replica. The state that such a read needs is kept in atomics that only the
//! engine changes. A reader checks it before and after reading the store. Two orderings make that
//! safe:
//!
//! 1. A synced write is counted as unsynced from before the store receives it until it is on disk.
//!    A reader that finds a count of 0 after reading has therefore read a durable value.
//! 2. A tablet's state word changes before the store drops any of its records. A reader that finds
//!    the same word before and after reading has therefore read a complete tablet.

use super::unsynced::SharedCounts;
use crate::base::ids::TabletId;
use crate::base::token::Tablets;
use crate::protocol::DirectReads;
use crate::request::Level;
use crate::storage::token_of;
use crate::version::RecordView;
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};

/// The direct reads that a tablet allows.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Access {
    /// The tablet is not stored here, or is incomplete.
    Denied,
    /// Other replicas exist, so only level `ONE` is served.
    OneReplica,
    /// This is the only replica, and the tablet is not migrating.
    SoleReplica,
}

/// The low bits of a state word hold the [`Access`].
const ACCESS_MASK: u32 = 0b11;
/// The remaining bits count its changes.
const VERSION_INCREMENT: u32 = 0b100;

/// The state that reader threads share with the engine of a keyspace.
pub(super) struct DirectReadState {
    tablets: Tablets,
    /// One state word per tablet.
    state_words: Box<[AtomicU32]>,
    unsynced: SharedCounts,
}

impl fmt::Debug for DirectReadState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DirectReadState")
    }
}

impl DirectReadState {
    /// Creates a state that denies all reads.
    pub(super) fn new(tablets: Tablets, unsynced: SharedCounts) -> DirectReadState {
        let state_words = tablets.all().map(|_| AtomicU32::new(Access::Denied as u32)).collect();
        DirectReadState { tablets, state_words, unsynced }
    }

    #[inline]
    fn load_state_word(&self, key: &[u8]) -> u32 {
        let tablet = self.tablets.of(token_of(key));
        self.state_words[tablet.0 as usize].load(Ordering::Acquire)
    }

    /// Sets the access of every tablet.
    pub(super) fn update(&self, access_of: impl Fn(TabletId) -> Access) {
        for tablet in self.tablets.all() {
            let (word, access) = (&self.state_words[tablet.0 as usize], access_of(tablet) as u32);
            let old = word.load(Ordering::Relaxed);
            if old & ACCESS_MASK != access {
                let version = (old & !ACCESS_MASK).wrapping_add(VERSION_INCREMENT);
                word.store(version | access, Ordering::Release);
            }
        }
    }
}

impl DirectReads for DirectReadState {
    fn begin(&self, key: &[u8], level: Level) -> Option<u32> {
        let word = self.load_state_word(key);
        let is_allowed = match level {
            Level::ONE => word & ACCESS_MASK != Access::Denied as u32,
            Level::Quorum | Level::All => word & ACCESS_MASK == Access::SoleReplica as u32,
            _ => false,
        };
        is_allowed.then_some(word)
    }

    fn end<'a>(
        &self,
        word: u32,
        key: &[u8],
        level: Level,
        stored: Option<&'a [u8]>,
        wall_ms: u64,
    ) -> Option<RecordView<'a>> {
        if self.load_state_word(key) != word
            || level != Level::ONE && self.unsynced.may_contain(key)
        {
            return None;
        }
        let Some(record) = stored else { return Some(RecordView::unversioned(None)) };
        RecordView::parse_stored(record, wall_ms)
    }
}
