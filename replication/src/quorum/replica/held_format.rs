//! The stored form of the records that a node holds as a substitute.
//!
//! ```text
//! held entry:  replaces before u64 | record
//! held tablet: record count u64 | bytes u64 | owed replica u64...
//! ```
//!
//! Integers are little-endian. `system_keys` has the keys.

use crate::base::coding::take_u64;
use crate::base::ids::NodeId;
use crate::base::time::Timestamp;
use crate::version::Record;
use bytes::Bytes;
use std::collections::BTreeSet;

pub(super) const HEADER_BYTES: usize = size_of::<u64>();

/// A record that a substitute holds for the replicas.
#[derive(Debug, Default)]
pub(crate) struct HeldEntry {
    /// If nonzero, the record includes a blind write (one without a causal context). That write
    /// could not see the values on the replicas, and replaces those from before this time.
    pub(crate) replaces_before: Timestamp,
    pub(crate) record: Record,
}

impl HeldEntry {
    pub(crate) fn decode(bytes: &Bytes) -> Option<HeldEntry> {
        let replaces_before = Timestamp(take_u64(&mut &bytes[..])?);
        let record = Record::decode(&bytes.slice(HEADER_BYTES..)).ok()?;
        Some(HeldEntry { replaces_before, record })
    }

    pub(super) fn encode(replaces_before: Timestamp, record: &Record) -> Bytes {
        let mut bytes = replaces_before.0.to_le_bytes().to_vec();
        record.encode_to(&mut bytes);
        Bytes::from(bytes)
    }
}

/// The summary of the held records of one tablet. It exists from the first write until a scan finds
/// no records. The totals can be off after a failed write, and are estimates after a split.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldTablet {
    pub(super) record_count: u64,
    pub(super) bytes: u64,
    /// The replicas that this node has stood in for.
    pub(crate) owed: BTreeSet<NodeId>,
    /// Changes whenever a record is added. Not stored.
    pub(crate) version: u64,
}

impl HeldTablet {
    /// Decodes a summary. Missing fields are 0, which does not keep the records from being found.
    pub(crate) fn decode(mut bytes: &[u8]) -> HeldTablet {
        let mut words = std::iter::from_fn(|| take_u64(&mut bytes));
        let (record_count, bytes) = (words.next().unwrap_or(0), words.next().unwrap_or(0));
        HeldTablet { record_count, bytes, owed: words.map(NodeId).collect(), version: 0 }
    }

    /// Returns the summary for each of `count` tablets that inherit this one.
    pub(crate) fn share(&self, count: usize) -> HeldTablet {
        let [record_count, bytes] = [self.record_count, self.bytes].map(|it| it / count as u64);
        HeldTablet { record_count, bytes, ..self.clone() }
    }

    pub(super) fn encode(&self) -> Bytes {
        let owed = self.owed.iter().map(|node| node.0);
        [self.record_count, self.bytes].into_iter().chain(owed).flat_map(u64::to_le_bytes).collect()
    }
}
