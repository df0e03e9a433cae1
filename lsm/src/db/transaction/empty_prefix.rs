//! Remembers how far a transaction's last scan went before it found a key.
//!
//! A transaction that repeatedly removes the first key of a range would otherwise step over all of
//! its earlier deletes in each scan. Its snapshot never changes, so only its own puts and merges
//! can add a key.

/// A key range in which a transaction sees no keys. It is initially of zero length.
#[derive(Debug, Default)]
pub(super) struct EmptyPrefix {
    start: Vec<u8>,
    /// Exclusive.
    end: Vec<u8>,
}

impl EmptyPrefix {
    /// Prepares for a scan from `lower`. Returns the key at which the scan can start instead.
    pub(super) fn begin_scan(&mut self, lower: &[u8]) -> Option<Vec<u8>> {
        if (&self.start[..]..&self.end[..]).contains(&lower) {
            return Some(self.end.clone());
        }
        *self = EmptyPrefix { start: lower.to_vec(), end: lower.to_vec() };
        None
    }

    /// Records the first key that the scan found.
    pub(super) fn extend_to(&mut self, first_key: &[u8]) {
        self.end = first_key.to_vec();
    }

    /// Records that the transaction has given `key` a value.
    pub(super) fn exclude(&mut self, key: &[u8]) {
        if (&self.start[..]..&self.end[..]).contains(&key) {
            self.end = key.to_vec();
        }
    }
}
