//! Decides whether an asynchronous get first tries the page cache on the calling thread.
//!
//! A hit saves two thread switches. A miss makes the kernel start the disk read on the calling
//! thread, one request at a time, whereas the reactor submits its reads in batches. Each thread
//! therefore probes only while most of its probes hit, and otherwise samples a few of its reads.

use std::cell::Cell;

/// A miss costs as much credit as 2 hits earn, or as 32 skipped probes do.
const MISS_COST: u32 = 32;
const HIT_CREDIT: u32 = MISS_COST / 2;
const CREDIT_MAX: u32 = 8 * MISS_COST;

thread_local! {
    static CREDIT: Cell<u32> = const { Cell::new(CREDIT_MAX) };
}

/// Calls `read`, which returns true on a hit, unless this thread has recently missed too often.
/// Returns true if it was called and hit.
pub(super) fn probe(read: impl FnOnce() -> bool) -> bool {
    let credit = CREDIT.get();
    if credit < MISS_COST {
        CREDIT.set(credit + 1);
        return false;
    }
    let is_hit = read();
    CREDIT.set(if is_hit { CREDIT_MAX.min(credit + HIT_CREDIT) } else { credit - MISS_COST });
    is_hit
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 reads are probed if every `miss_interval`-th one would miss.
    fn probe_count(miss_interval: u32) -> u32 {
        let mut count = 0;
        for number in 1..=1000 {
            probe(|| {
                count += 1;
                number % miss_interval != 0
            });
        }
        count
    }

    #[test]
    fn probes_stop_while_the_cache_is_cold_and_resume_once_it_is_warm() {
        assert_eq!(probe_count(4), 1000);
        assert!((1..50).contains(&probe_count(1)));
        assert!(probe_count(u32::MAX) > 950);
    }
}
