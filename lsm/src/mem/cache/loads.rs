//! Deduplicates concurrent cache misses: one thread loads a missing block while the others wait for
//! it.

use super::sets::Key;
use crate::base::sync::{Condvar, Mutex};

/// The number of lock stripes.
const STRIPE_COUNT: usize = 16;

#[derive(Default)]
struct Stripe {
    in_flight_keys: Mutex<Vec<Key>>,
    load_finished: Condvar,
}

/// The keys of the blocks that are being loaded.
#[derive(Default)]
pub(super) struct InFlightLoads {
    stripes: [Stripe; STRIPE_COUNT],
}

/// The exclusive right to load one block. Dropping it wakes the waiting threads.
pub(super) struct LoadGuard<'a> {
    stripe: &'a Stripe,
    key: Key,
}

impl InFlightLoads {
    /// Starts a load of `key`. If another thread is already loading it, waits for that load to
    /// finish and returns `None`.
    pub(super) fn begin(&self, key: Key) -> Option<LoadGuard<'_>> {
        let stripe = &self.stripes[(key.id ^ key.id >> 12) as usize % STRIPE_COUNT];
        let mut in_flight_keys = stripe.in_flight_keys.lock();
        if !in_flight_keys.contains(&key) {
            in_flight_keys.push(key);
            return Some(LoadGuard { stripe, key });
        }
        while in_flight_keys.contains(&key) {
            stripe.load_finished.wait(&mut in_flight_keys);
        }
        None
    }
}

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.stripe.in_flight_keys.lock().retain(|&key| key != self.key);
        self.stripe.load_finished.notify_all();
    }
}
