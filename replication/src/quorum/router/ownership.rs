//! Changes the tablets of a running engine: after a split, and when a node reassigns them to its
//! shards.
//!
//! A split takes one step, and every key stays on its shard. Locks, dots and client requests
//! therefore continue. Children inherit the state of their parent, and background work restarts.
//!
//! Resharding replaces the engines, like a restart that loses no write. The process and its
//! incarnation continue, so the state that depends on them is settled or handed over.

use super::events::Quorum;
use crate::protocol::{Engine, EngineContext, Handover};
use crate::quorum::coordinator::ForwardFilter;
use crate::quorum::split::Split;
use std::sync::Arc;

/// The contents of a [`Handover`].
#[derive(Debug)]
struct Legacy {
    last_id: u64,
    counters: Vec<(&'static str, u64)>,
    forward_filter: ForwardFilter,
}

impl Quorum {
    /// Renumbers the tablets if the keyspace has split. The caller must then handle the change of
    /// their replica sets, which restarts the reads, the writes and the copies.
    pub(super) fn follow_splits(&mut self, cx: &mut EngineContext<'_>) {
        let new = cx.keyspace().settings().tablets;
        let Some(old) = self.tablets.replace(new).filter(|old| *old != new) else { return };
        let split = Split { old, new };
        self.shared.peer_requests.on_split();
        self.replica.on_split(cx, split);
        self.repair.on_split(split);
        self.handoffs.on_split(split);
        (self.fetch_server, self.handbacks) = Default::default();
        for missed in self.coordinator.on_split(&mut self.shared.io(cx)) {
            self.store_hints(cx, Some(Box::new(missed)));
        }
        if !self.startup.is_done() {
            self.startup.start(&mut self.shared.io(cx));
        }
    }

    /// Returns the state for the next engines, if this one can stop now.
    pub(super) fn hand_over(&mut self, cx: &mut EngineContext<'_>) -> Option<Handover> {
        if !self.startup.is_done() || self.replica.tablets.rebuild_count() > 0 {
            return None;
        }
        for missed in self.coordinator.end_stragglers(cx) {
            self.store_hints(cx, Some(Box::new(missed)));
        }
        if !self.coordinator.is_idle()
            || self.backlog_count() > 0
            || self.replica.has_any_unsynced()
        {
            return None;
        }
        // The other shards still use an incarnation that this one has ended, until the next begins.
        self.handoffs.forget_dropped(cx);
        cx.identity.incarnation()?;
        self.replica.tablets.close_direct_reads();
        Some(Arc::new(Legacy {
            last_id: self.shared.io(cx).next_id(),
            counters: self.counters(),
            forward_filter: self.coordinator.forward_filter.clone(),
        }))
    }

    /// Continues after an engine of this node. `is_same_shard` is set for this shard's own.
    pub(super) fn succeed(&mut self, handover: &Handover, is_same_shard: bool) {
        let legacy: &Legacy = handover.downcast_ref().expect("a keyspace has one type of engine");
        self.is_resharded = true;
        self.coordinator.forward_filter.merge(&legacy.forward_filter);
        if is_same_shard {
            self.shared.continue_after(legacy.last_id);
            self.earlier_counters.clone_from(&legacy.counters);
        }
    }
}
