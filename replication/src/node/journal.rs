//! The node's own copy of the cluster state in the `System` column family.
//!
//! ```text
//! "birth"                          -> the last incarnation number, u64 little-endian
//! "cluster"                        -> a checkpoint (`Cluster::encode`)
//! "cluster/" | epoch u64 big-endian -> the changes up to that epoch (`Cluster::encode_delta`)
//! ```
//!
//! A new checkpoint replaces the deltas once they outgrow the old one, so the bytes written stay
//! proportional to the changes.

use crate::cluster::Cluster;
use crate::storage::{Change, ColumnFamily, PageLimits, Span, StoreRequest};
use bytes::Bytes;

const CHECKPOINT_KEY: &[u8] = b"cluster";
const DELTA_PREFIX: &[u8] = b"cluster/";
/// Approximate cost of one more entry in the store, in addition to its value.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Tracks what the store holds, and chooses between a delta and a checkpoint.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The state after the last write. `None` requires a checkpoint.
    written_state: Option<Cluster>,
    /// Bytes of deltas that may be written before the next checkpoint.
    budget_bytes: usize,
    may_have_deltas: bool,
    /// The last write deletes deltas, which remain if it fails.
    is_deleting_deltas: bool,
}

impl Journal {
    /// Returns the store request that reads the checkpoint and all deltas.
    pub(super) fn load_request() -> StoreRequest {
        let span = Span { start: Bytes::from_static(CHECKPOINT_KEY), ..Span::prefix(DELTA_PREFIX) };
        StoreRequest::Scan(ColumnFamily::System, span, PageLimits::UNLIMITED)
    }

    /// Rebuilds the saved state from the response to [`Journal::load_request`]. Returns `None` if
    /// there is none or it is corrupt; the node then learns the state from the metadata log or a
    /// peer.
    pub(super) fn load(&mut self, entries: &[(Bytes, Bytes)]) -> Option<Cluster> {
        let mut deltas = entries.iter().filter(|(key, _)| key.starts_with(DELTA_PREFIX)).peekable();
        self.may_have_deltas = deltas.peek().is_some();
        let (_, checkpoint) = entries.iter().find(|(key, _)| key == CHECKPOINT_KEY)?;
        let checkpoint = Cluster::decode(checkpoint).ok()?;
        deltas.try_fold(checkpoint, |cluster, (_, delta)| cluster.apply_delta(delta)).ok()
    }

    /// Returns the changes that save `cluster`. They must be written atomically.
    pub(super) fn save(&mut self, cluster: &Cluster) -> Vec<Change> {
        let base = self.written_state.replace(cluster.clone());
        if let Some(base) = base.filter(|base| base.epoch() < cluster.epoch()) {
            let delta = cluster.encode_delta(&base);
            if let Some(remaining_bytes) =
                self.budget_bytes.checked_sub(delta.len() + ENTRY_OVERHEAD_BYTES)
            {
                self.budget_bytes = remaining_bytes;
                self.may_have_deltas = true;
                let key = [DELTA_PREFIX, &cluster.epoch().0.to_be_bytes()].concat();
                return vec![Change::Put(
                    ColumnFamily::System,
                    Bytes::from(key),
                    Bytes::from(delta),
                )];
            }
        }
        let checkpoint = Bytes::from(cluster.encode());
        self.budget_bytes = checkpoint.len();
        let key = Bytes::from_static(CHECKPOINT_KEY);
        let mut changes = vec![Change::Put(ColumnFamily::System, key, checkpoint)];
        self.is_deleting_deltas = std::mem::take(&mut self.may_have_deltas);
        if self.is_deleting_deltas {
            changes.push(Change::DeleteSpan(ColumnFamily::System, Span::prefix(DELTA_PREFIX)));
        }
        changes
    }

    /// Records that the last write failed, so its effect is unknown.
    pub(super) fn write_failed(&mut self) {
        self.written_state = None;
        self.may_have_deltas |= self.is_deleting_deltas;
    }
}
