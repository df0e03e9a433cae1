//! Deduplicates concurrent cache misses: one thread loads a missing block while the others wait for
//! it.

use crate::base::sync::{Condvar, Mutex};

/// The number of lock stripes.
const STRIPES: usize = 16;

#[derive(Default)]
struct Stripe {
    running: Mutex<Vec<u64>>,
    finished: Condvar,
}

/// The keys of the blocks that are being loaded.
#[derive(Default)]
pub(super) struct InFlightLoads {
    stripes: [Stripe; STRIPES],
}

/// The exclusive right to load one block. Dropping it wakes the waiting threads.
pub(super) struct LoadGuard<'a> {
    stripe: &'a Stripe,
    key: u64,
}

impl InFlightLoads {
    /// Starts a load of `key`. If another thread is already loading it, waits for that load to
    /// finish and returns `None`.
    pub(super) fn begin(&self, key: u64) -> Option<LoadGuard<'_>> {
        let stripe = &self.stripes[(key ^ key >> 12) as usize % STRIPES];
        let mut running = stripe.running.lock();
        if !running.contains(&key) {
            running.push(key);
            return Some(LoadGuard { stripe, key });
        }
        while running.contains(&key) {
            stripe.finished.wait(&mut running);
        }
        None
    }
}

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.stripe.running.lock().retain(|&key| key != self.key);
        self.stripe.finished.notify_all();
    }
}
