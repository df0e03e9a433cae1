//! Deduplicates concurrent cache misses: one thread loads a missing block while the others wait for
//! it.

use crate::base::sync::{Condvar, Mutex};

/// The number of lock stripes.
const STRIPES: usize = 16;

#[derive(Default)]
struct Stripe {
    running: Mutex<Vec<u64>>,
    ended: Condvar,
}

/// The keys of the blocks that are being loaded.
#[derive(Default)]
pub(super) struct Loads {
    stripes: [Stripe; STRIPES],
}

/// The exclusive right to load one block. Dropping it wakes the waiting threads.
pub(super) struct Load<'a> {
    stripe: &'a Stripe,
    key: u64,
}

impl Loads {
    /// Starts a load of `key`. If another thread is already loading it, waits for that load to
    /// finish and returns `None`.
    pub(super) fn begin(&self, key: u64) -> Option<Load<'_>> {
        let stripe = &self.stripes[(key ^ key >> 12) as usize % STRIPES];
        let mut running = stripe.running.lock();
        if !running.contains(&key) {
            running.push(key);
            return Some(Load { stripe, key });
        }
        while running.contains(&key) {
            stripe.ended.wait(&mut running);
        }
        None
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        self.stripe.running.lock().retain(|&key| key != self.key);
        self.stripe.ended.notify_all();
    }
}
