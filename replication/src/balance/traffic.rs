//! Counts the requests of one interval by tablet, and samples their partition keys.

use crate::base::coding::take_varint;
use crate::base::ids::KeyspaceId;
use crate::base::token::{Tablets, Token};
use crate::storage::token_of;
use bytes::Bytes;

/// The number of bytes of a partition key that a sample keeps.
pub const KEY_PREFIX_BYTES: usize = 64;
/// The maximum number of sampled keys in one [`Traffic`].
const SAMPLE_COUNT_MAX: usize = 256;

/// The requests that a node has served as a replica. Each key of a batch counts as one request, and
/// so does each page of a scan.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Sorted by keyspace, and indexed by tablet. Only keyspaces with requests have an entry.
    pub(super) counts: Vec<(KeyspaceId, Vec<Counts>)>,
    pub(super) sample: KeySample,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) requests: u64,
    pub(super) bytes: u64,
}

/// Records the requests of one keyspace in a [`Traffic`].
#[derive(Debug)]
pub struct KeyspaceTraffic<'a> {
    id: KeyspaceId,
    counts: &'a mut [Counts],
    sample: &'a mut KeySample,
}

impl Traffic {
    /// Returns the requests so far, and starts a new interval.
    pub fn take(&mut self) -> Traffic {
        // With the same random numbers, every interval would sample the same positions.
        let sample = KeySample { random: self.sample.random, ..KeySample::default() };
        std::mem::replace(self, Traffic { counts: Vec::new(), sample })
    }

    /// Returns the recorder for a keyspace. The first call of an interval sets its `tablets`, so
    /// the two halves of a tablet that splits are counted together until the next one.
    #[inline]
    pub fn keyspace(&mut self, id: KeyspaceId, tablets: Tablets) -> KeyspaceTraffic<'_> {
        let found = self.counts.binary_search_by_key(&id, |(id, _)| *id);
        let index = found.unwrap_or_else(|index| self.add_keyspace(index, id, tablets));
        KeyspaceTraffic { id, counts: &mut self.counts[index].1, sample: &mut self.sample }
    }

    #[cold]
    fn add_keyspace(&mut self, index: usize, id: KeyspaceId, tablets: Tablets) -> usize {
        self.counts.insert(index, (id, vec![Counts::default(); tablets.count() as usize]));
        index
    }
}

impl KeyspaceTraffic<'_> {
    /// Counts a read or write of a key, which is in its stored encoding.
    #[inline(always)]
    pub fn record(&mut self, key: &[u8], value_bytes: usize) {
        self.counts_of(key).add(1, key.len() + value_bytes);
        self.sample.offer(self.id, key);
    }

    /// Counts the page of a scan. An empty page is not counted.
    pub fn record_page(&mut self, entries: &[(Bytes, Bytes)]) {
        let Some(((first, _), (last, _))) = entries.first().zip(entries.last()) else { return };
        let bytes = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        self.counts_of(first).add(1, bytes);
        if token_of(first) == token_of(last) {
            self.sample.offer(self.id, first);
        }
    }

    #[inline]
    fn counts_of(&mut self, key: &[u8]) -> &mut Counts {
        // As `Tablets::of`, for the count of this interval.
        let index = ((token_of(key).0 >> 32) * self.counts.len() as u64) >> 32;
        &mut self.counts[index as usize]
    }
}

impl Counts {
    #[inline]
    fn add(&mut self, requests: u64, bytes: usize) {
        self.requests += requests;
        self.bytes += bytes as u64;
    }
}

/// A sampled partition key.
#[derive(Clone, Debug)]
pub(super) struct SampledKey {
    pub(super) keyspace: KeyspaceId,
    pub(super) token: Token,
    pub(super) prefix: Box<[u8]>,
    pub(super) key_bytes: usize,
}

/// A uniform sample of a stream of unknown length. When the sample is full, it drops half of its
/// keys and halves its sampling rate, so most requests only decrement a counter.
#[derive(Debug, Default)]
pub(super) struct KeySample {
    pub(super) keys: Vec<SampledKey>,
    halving_count: u32,
    /// The number of requests to skip before the next sample.
    skip_count: u64,
    random: u64,
}

impl KeySample {
    /// Returns the number of requests that each sampled key represents.
    pub(super) fn weight(&self) -> u64 {
        1 << self.halving_count
    }

    #[inline]
    fn offer(&mut self, keyspace: KeyspaceId, key: &[u8]) {
        match self.skip_count.checked_sub(1) {
            Some(remaining) => self.skip_count = remaining,
            None => self.insert(keyspace, key),
        }
    }

    #[cold]
    fn insert(&mut self, keyspace: KeyspaceId, key: &[u8]) {
        if let Some(partition) = partition_of(key) {
            let prefix = partition[..partition.len().min(KEY_PREFIX_BYTES)].into();
            let (token, key_bytes) = (token_of(key), partition.len());
            self.keys.push(SampledKey { keyspace, token, prefix, key_bytes });
        }
        if self.keys.len() == SAMPLE_COUNT_MAX {
            for _ in 0..SAMPLE_COUNT_MAX / 2 {
                let index = self.random_below(self.keys.len() as u64);
                self.keys.swap_remove(index as usize);
            }
            self.halving_count += 1;
        }
        // A fixed distance could fall in step with a periodic workload.
        self.skip_count = self.random_below(2 * self.weight() - 1);
    }

    /// Steps Knuth's 64-bit linear congruential generator, and scales its high bits.
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random = (self.random.wrapping_mul(6_364_136_223_846_793_005))
            .wrapping_add(1_442_695_040_888_963_407);
        ((u128::from(self.random) * u128::from(bound)) >> 64) as u64
    }
}

fn partition_of(stored: &[u8]) -> Option<&[u8]> {
    let mut rest = stored.get(8..)?;
    let length = usize::try_from(take_varint(&mut rest)?).ok()?;
    rest.get(..length)
}
