//! The read states of a secondary.
//!
//! The primary does not know a secondary's readers, so its compactions keep no versions for them. A
//! read state is therefore valid only at the sequence number with which it was published:
//! - A reader loads the two as a pair, under a sequence lock.
//! - A snapshot pins the pair. Reads refer to it by a *pin number*, which takes the place of the
//!   snapshot's sequence number.

use super::{CurrentReadState, ReadState};
use crate::base::key::{KeyspaceId, SEQUENCE_MAX, SequenceNumber};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::base::sync::{LoadGuard, Mutex};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The additional state of a secondary's [`CurrentReadState`].
#[derive(Debug, Default)]
pub(super) struct SecondaryStates {
    /// Incremented before and after the state and the sequence number are replaced.
    switch_count: AtomicU64,
    pin_count: AtomicU64,
    pinned: Mutex<BTreeMap<u64, Arc<CurrentReadState>>>,
}

/// Keeps a read state of a secondary available until it is dropped.
pub(crate) struct StatePin {
    /// The pin number, which is larger than any sequence number.
    pub(crate) number: u64,
    pub(crate) sequence: SequenceNumber,
    states: Arc<SecondaryStates>,
}

impl Drop for StatePin {
    fn drop(&mut self) {
        // Close the state's files after the lock is released.
        let _state = self.states.pinned.lock().remove(&self.number);
    }
}

impl CurrentReadState {
    /// Turns this into the read state of a secondary.
    pub(crate) fn into_secondary(self) -> CurrentReadState {
        CurrentReadState { secondary: Some(Arc::default()), ..self }
    }

    /// Replaces the read state and the sequence number of a secondary together.
    pub(crate) fn switch(&self, state: ReadState, sequence: SequenceNumber) {
        let states = self.secondary.as_ref().expect("only a secondary switches its state");
        let _guard = self.update.lock();
        states.switch_count.fetch_add(1, Ordering::SeqCst);
        self.state.store(Arc::new(state));
        self.visible_sequence.store(sequence, Ordering::SeqCst);
        states.switch_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Pins the current state, or returns `None` if this is not a secondary.
    pub(crate) fn pin(&self) -> Option<StatePin> {
        let states = Arc::clone(self.secondary.as_ref()?);
        let (state, sequence) = {
            let _guard = self.update.lock();
            (ReadState::clone(&self.state.load()), self.visible_sequence())
        };
        let number = SEQUENCE_MAX + 1 + states.pin_count.fetch_add(1, Ordering::Relaxed);
        states.pinned.lock().insert(number, Arc::new(CurrentReadState::new(state, sequence)));
        Some(StatePin { number, sequence, states })
    }

    /// Implements [`CurrentReadState::read`] for a secondary.
    #[inline(never)]
    pub(super) fn read_secondary(
        &self,
        states: &SecondaryStates,
        keyspace: KeyspaceId,
        pin_number: Option<u64>,
    ) -> (LoadGuard<ReadState>, SequenceNumber) {
        if let Some(number) = pin_number {
            let pinned = states.pinned.lock().get(&number).cloned();
            let pinned = pinned.expect("the reader holds the snapshot");
            if pinned.state().version(keyspace).is_none()
                && self.state().version(keyspace).is_some()
            {
                // The keyspace was created after the snapshot, so it is empty there.
                pinned.update(|state| {
                    let mut next = state.clone();
                    next.versions.insert(keyspace, Arc::default());
                    next
                });
            }
            return (pinned.load(keyspace), pinned.visible_sequence());
        }
        loop {
            let count = states.switch_count.load(Ordering::SeqCst);
            let pair = (self.load(keyspace), self.visible_sequence.load(Ordering::SeqCst));
            if count.is_multiple_of(2) && states.switch_count.load(Ordering::SeqCst) == count {
                return pair;
            }
            // Wait for the switch to finish.
            drop(self.update.lock());
        }
    }
}
