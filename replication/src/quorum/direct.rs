//! Reads that this replica answers alone, beside the node: nobody waits for its steps, and every
//! core takes part.
//!
//! A read needs nobody else where one replica is enough for its level: at ONE, or if the tablet has
//! no other member. Whatever the node would look at for it is kept here in atomics, which only
//! steps of the node change. Between two looks at them the store is read, by any number of threads;
//! the order is what makes that safe:
//!
//! 1. A write that is to be synced is counted before the store gets it, until it is on the device.
//!    So whoever has read it and then finds no count has read what no loss of power takes back.
//! 2. Whatever ends a tablet's time here changes its word before the store drops anything. So
//!    whoever finds the same word before and after has read all that was there.

use super::Quorum;
use super::replica::lock;
use crate::base::ids::TabletId;
use crate::base::token::Tablets;
use crate::engine::{DirectReads, EngineContext, Level};
use crate::store::token_of;
use crate::version::RecordView;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Keys share so many counts: a read whose key shares one with a write in work only takes the
/// longer way.
const COUNT_COUNT: usize = 4096;

/// What may be read of a tablet without asking anybody.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Allowed {
    /// It is not here, or not whole.
    Nothing,
    /// Others have it, too.
    OneReplica,
    /// Nobody else has it, and it moves nowhere.
    Everything,
}

/// In a word: what is allowed.
const ALLOWED_BITS: u32 = 0b11;
/// Above it: how often that has changed.
const CHANGE: u32 = 0b100;

/// How many writes were given to the store and may not be on the device, by the locks of their
/// keys, and last of all keys together.
#[derive(Clone)]
pub(super) struct Unsynced(Arc<[AtomicU32]>);

impl fmt::Debug for Unsynced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Unsynced")
    }
}

impl Default for Unsynced {
    fn default() -> Unsynced {
        Unsynced((0..=COUNT_COUNT).map(|_| AtomicU32::new(0)).collect())
    }
}

impl Unsynced {
    fn count(&self, lock: u64) -> &AtomicU32 {
        &self.0[lock as usize % COUNT_COUNT]
    }

    /// Before the store gets a write.
    pub(super) fn add(&self, lock: u64) {
        self.count(lock).fetch_add(1, Ordering::Release);
        self.0[COUNT_COUNT].fetch_add(1, Ordering::Release);
    }

    /// Once it is on the device.
    pub(super) fn remove(&self, lock: u64) {
        self.count(lock).fetch_sub(1, Ordering::Release);
        self.0[COUNT_COUNT].fetch_sub(1, Ordering::Release);
    }

    /// False only if no write of the key is counted. While there is none at all, that takes no
    /// hash.
    #[inline]
    fn may_have(&self, key: &[u8]) -> bool {
        let is_any = |count: &AtomicU32| count.load(Ordering::Acquire) != 0;
        is_any(&self.0[COUNT_COUNT]) && is_any(self.count(lock(key)))
    }
}

/// What the threads that read share with the engine of a keyspace.
pub(super) struct Direct {
    tablets: Tablets,
    /// By tablet.
    words: Box<[AtomicU32]>,
    unsynced: Unsynced,
}

impl fmt::Debug for Direct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Direct")
    }
}

impl Direct {
    #[inline]
    fn word(&self, key: &[u8]) -> u32 {
        let tablet = self.tablets.of(token_of(key));
        self.words[tablet.0 as usize].load(Ordering::Acquire)
    }

    fn allow(&self, tablet: TabletId, allowed: Allowed) {
        let word = &self.words[tablet.0 as usize];
        let old = word.load(Ordering::Relaxed);
        if old & ALLOWED_BITS != allowed as u32 {
            let changes = (old & !ALLOWED_BITS).wrapping_add(CHANGE);
            word.store(changes | allowed as u32, Ordering::Release);
        }
    }
}

impl DirectReads for Direct {
    fn begin(&self, key: &[u8], level: Level) -> Option<u32> {
        let word = self.word(key);
        let is_enough = match level {
            Level::ONE => word & ALLOWED_BITS != Allowed::Nothing as u32,
            Level::Quorum | Level::All => word & ALLOWED_BITS == Allowed::Everything as u32,
            _ => false,
        };
        is_enough.then_some(word)
    }

    fn end<'a>(
        &self,
        word: u32,
        key: &[u8],
        level: Level,
        stored: Option<&'a [u8]>,
        wall_ms: u64,
    ) -> Option<RecordView<'a>> {
        if self.word(key) != word || level != Level::ONE && self.unsynced.may_have(key) {
            return None;
        }
        let Some(record) = stored else { return Some(RecordView::unversioned(None)) };
        RecordView::parse(record, wall_ms)
    }
}

impl Quorum {
    /// Makes what the threads that read will look at.
    pub(super) fn open_direct_reads(&mut self, scope: &EngineContext<'_>) {
        let settings = scope.keyspace().settings();
        self.direct = Some(Arc::new(Direct {
            tablets: settings.tablets,
            words: settings.tablets.all().map(|_| AtomicU32::new(0)).collect(),
            unsynced: self.replica.unsynced_counts.clone(),
        }));
    }

    /// To be called after each change of who has a tablet, or whether it is whole here.
    pub(super) fn look_at_direct_reads(&self, scope: &EngineContext<'_>) {
        let Some(direct) = &self.direct else { return };
        for tablet in direct.tablets.all() {
            let members = scope.members(tablet);
            let is_own = |set: &[_]| set == [scope.node];
            let is_here = self.is_ready()
                && members.read.contains(&scope.node)
                && !self.recoveries.contains(tablet);
            direct.allow(
                tablet,
                match is_here {
                    false => Allowed::Nothing,
                    true if members.write_sets().all(is_own) => Allowed::Everything,
                    true => Allowed::OneReplica,
                },
            );
        }
    }

    /// Nothing of the keyspace is here any more.
    pub(super) fn end_direct_reads(&self) {
        if let Some(direct) = &self.direct {
            direct.tablets.all().for_each(|tablet| direct.allow(tablet, Allowed::Nothing));
        }
    }
}
