//! Errors, times, entries and their order. The commands share them.

pub mod entry;
pub(crate) mod error;
pub mod overlay;
pub mod sorter;
pub mod span;
pub mod time;

#[cfg(test)]
thread_local! {
    /// Replaces the kernel's random numbers, so that a simulation replays from its seed.
    pub(crate) static SEEDED_IDS: std::cell::RefCell<Option<treering_random::Random>> =
        const { std::cell::RefCell::new(None) };
}

/// Returns a random number that is not 0.
pub(crate) fn random_id() -> u64 {
    #[cfg(test)]
    if let Some(id) = SEEDED_IDS.with_borrow_mut(|it| Some(it.as_mut()?.next_u64())) {
        return id.max(1);
    }
    getrandom::u64().expect("the kernel provides random numbers").max(1)
}
