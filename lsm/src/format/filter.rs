//! The Bloom filter of a table. It rules out nearly all keys that are not in the table, and has no
//! false negatives.
//!
//! ```text
//! filter bits    bytes           layout depends on the policy
//! footer         | policy u8 | bits per key u8 | probes u8 | 0 u8 | key count u32 | zeros 8 |
//! ```
//!
//! The bits come first, so that a filter that is cache-line aligned in the file stays aligned in
//! the read buffer. The policy and its parameters are stored in the file, so reading does not
//! depend on the current options. An unknown policy is treated as no filter rather than as an
//! error: reads stay correct, but cost more.
//!
//! Filters are built from the 64-bit hash of each user key; see [`crate::base::hash`].

mod blocked;
mod hashes;
mod pages;
mod standard;

use crate::base::options::FilterPolicy;
use crate::base::planted::{Bug, planted};
use crate::io::AlignedBuffer;
use blocked::Blocked;
pub use hashes::Hashes;
pub use pages::FilterPages;
use standard::Standard;
use std::ops::Range;
use std::sync::Arc;

/// Alignment of the filter bits in the file and in memory.
pub const FILTER_ALIGN: usize = 64;
const FOOTER_BYTES: usize = 16;
const BLOCKED: u8 = 1;
const STANDARD: u8 = 2;

/// Builds a table's filter from the hashes of its distinct user keys. Returns `None` for
/// [`FilterPolicy::None`].
pub fn build(policy: FilterPolicy, hashes: &Hashes) -> Option<Vec<u8>> {
    let count = hashes.len() - usize::from(planted(Bug::FilterOmitsKey));
    let members = hashes.iter().take(count);
    let (policy_id, bits, probes, mut out) = match policy {
        FilterPolicy::None => return None,
        FilterPolicy::Blocked { bits } => {
            let probes = blocked::probes(bits);
            (BLOCKED, bits, probes, blocked::build(members, count, bits, probes))
        }
        FilterPolicy::Standard { bits } => {
            (STANDARD, bits, 0, standard::build(members, count, bits))
        }
    };
    out.extend_from_slice(&[policy_id, bits, probes, 0]);
    out.extend_from_slice(&u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&[0; 8]);
    Some(out)
}

/// A parsed filter. A blocked filter shares its buffer with the table's other metadata.
#[derive(Debug)]
pub struct Filter {
    kind: FilterKind,
    policy: FilterPolicy,
}

#[derive(Debug)]
enum FilterKind {
    None,
    Blocked(Blocked),
    Standard(Box<Standard>),
}

impl Filter {
    /// Returns a filter that matches every key.
    pub fn none() -> Filter {
        Filter { kind: FilterKind::None, policy: FilterPolicy::None }
    }

    /// Parses and validates the filter in `bytes[range]`.
    ///
    /// # Errors
    /// Returns a description of the problem if the filter is malformed.
    pub fn parse(bytes: Arc<AlignedBuffer>, range: Range<usize>) -> Result<Filter, String> {
        let filter_bytes =
            bytes.get(range.clone()).ok_or("filter extends past the end of the file")?;
        let Some((bits, footer)) = filter_bytes.split_last_chunk::<FOOTER_BYTES>() else {
            return Err(format!(
                "filter of {} bytes is too short for its footer",
                filter_bytes.len()
            ));
        };
        let [policy_id, bits_per_key, probes, ..] = *footer;
        match policy_id {
            BLOCKED => {
                let range = range.start..range.start + bits.len();
                let kind = FilterKind::Blocked(Blocked::parse(bytes, range, probes)?);
                Ok(Filter { kind, policy: FilterPolicy::Blocked { bits: bits_per_key } })
            }
            STANDARD => {
                let kind = FilterKind::Standard(Box::new(Standard::parse(bits)?));
                Ok(Filter { kind, policy: FilterPolicy::Standard { bits: bits_per_key } })
            }
            _ => Ok(Filter::none()),
        }
    }

    /// Returns the policy that the filter was built with.
    pub fn policy(&self) -> FilterPolicy {
        self.policy
    }

    /// Prefetches the cache line that `may_contain` will read.
    #[inline]
    pub fn prefetch(&self, hash: u64) {
        if let FilterKind::Blocked(blocked) = &self.kind {
            blocked.prefetch(hash);
        }
    }

    /// Returns false only if the table has no key with this hash.
    #[inline]
    pub fn may_contain(&self, hash: u64) -> bool {
        match &self.kind {
            FilterKind::None => true,
            FilterKind::Blocked(blocked) => blocked.may_contain(hash),
            FilterKind::Standard(standard) => standard.may_contain(hash),
        }
    }

    /// Returns the memory held in addition to the shared buffer.
    pub fn heap_bytes(&self) -> usize {
        match &self.kind {
            FilterKind::Standard(standard) => standard.heap_bytes(),
            FilterKind::None | FilterKind::Blocked(_) => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::key_hash;

    fn parse(bytes: &[u8]) -> Result<Filter, String> {
        Filter::parse(Arc::new(AlignedBuffer::copy_of(bytes)), 0..bytes.len())
    }

    fn hashes(range: Range<u64>) -> Hashes {
        range.map(|i| key_hash(&i.to_be_bytes())).collect()
    }

    #[test]
    fn no_false_negatives_and_bounded_false_positive_rate() {
        // (policy, maximum false positive rate). At 10 bits per key, theory gives 0.96% for blocked
        // and 0.82% for standard.
        let cases = [
            (FilterPolicy::Blocked { bits: 1 }, 0.70),
            (FilterPolicy::Blocked { bits: 5 }, 0.13),
            (FilterPolicy::Blocked { bits: 10 }, 0.0112),
            (FilterPolicy::Blocked { bits: 20 }, 0.0005),
            (FilterPolicy::Blocked { bits: 40 }, 0.0001),
            (FilterPolicy::Standard { bits: 1 }, 0.70),
            (FilterPolicy::Standard { bits: 10 }, 0.0100),
            (FilterPolicy::Standard { bits: 40 }, 0.0001),
        ];
        for (policy, rate_max) in cases {
            for count in [1u64, 7, 1000, 50_000] {
                let members = hashes(0..count);
                let bytes = build(policy, &members).expect("the policy has a filter");
                let filter = parse(&bytes).expect("a built filter parses");
                assert_eq!(filter.policy(), policy);
                for hash in members.iter() {
                    filter.prefetch(hash);
                    assert!(
                        filter.may_contain(hash),
                        "{policy:?} has a false negative with {count} keys"
                    );
                }
                if count < 50_000 {
                    continue;
                }
                let absent = hashes(1 << 40..(1 << 40) + 200_000);
                let positives = absent.iter().filter(|hash| filter.may_contain(*hash)).count();
                let rate = positives as f64 / absent.len() as f64;
                assert!(rate <= rate_max, "{policy:?}: {rate}");
            }
        }
    }

    #[test]
    fn unknown_policy_matches_everything_and_corrupt_filter_never_panics() {
        for policy in [FilterPolicy::Blocked { bits: 10 }, FilterPolicy::Standard { bits: 10 }] {
            let intact_bytes = build(policy, &hashes(0..100)).expect("the policy has a filter");
            let mut unknown = intact_bytes.clone();
            let policy_offset = unknown.len() - FOOTER_BYTES;
            unknown[policy_offset] = 77;
            let filter = parse(&unknown).expect("an unknown policy is not an error");
            assert!(hashes(1000..2000).iter().all(|hash| filter.may_contain(hash)));
            for length in 0..intact_bytes.len() {
                if let Ok(filter) = parse(&intact_bytes[..length]) {
                    filter.may_contain(length as u64);
                }
            }
            for bit in 0..intact_bytes.len() * 8 {
                let mut corrupt = intact_bytes.clone();
                corrupt[bit / 8] ^= 1 << (bit % 8);
                if let Ok(filter) = parse(&corrupt) {
                    for hash in hashes(0..5).iter() {
                        filter.may_contain(hash);
                    }
                }
            }
        }
    }
}
