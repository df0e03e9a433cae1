//! Finds the Merkle leaves on which the replicas of a tablet agree.
//!
//! A majority includes a replica of every `QUORUM` write. A leaf has therefore received no such
//! write between two times at which a majority had the same digest.

use super::task::Task;
use crate::base::span::Span;
use crate::cluster::{Digests, Host};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The digests of one or more majorities. If it is empty, no digest is known.
#[derive(Default)]
pub(super) struct Agreement(Vec<Digests>);

/// Sums the leaves into wider ones. Returns `None` if they are too wide already.
fn fold(digests: &Digests, leaf_shift: u32) -> Option<Digests> {
    let (extra_shift, mut leaves) = (leaf_shift.checked_sub(digests.leaf_shift)?, BTreeMap::new());
    for (leaf, digest) in &digests.leaves {
        let sum: &mut u64 = leaves.entry(leaf.checked_shr(extra_shift)?).or_default();
        *sum = sum.wrapping_add(*digest);
    }
    Some(Digests { leaf_shift, leaves })
}

impl Agreement {
    /// Returns leaves of the widest kind that any replica has.
    pub(super) async fn read(host: &dyn Host, keyspace: u32, span: &Span) -> Agreement {
        let (first, last) = (span.first_token(), span.last_token());
        let (replicas, task) =
            (host.replicas(keyspace, first), Task::Digests { keyspace, first, last });
        let replies = join_all(replicas.live.iter().map(|node| task.send(host, *node))).await;
        // Without digests, all entries are read.
        let digests: Vec<Digests> = replies.into_iter().flatten().collect();
        match digests.iter().map(|it| it.leaf_shift).max() {
            Some(shift) if 2 * digests.len() > replicas.count => Agreement(digests).folded(shift),
            _ => Agreement::default(),
        }
    }

    /// Returns the digests of leaves with another width. Those of narrower ones are unknown.
    pub(super) fn folded(&self, leaf_shift: u32) -> Agreement {
        let folded: Option<_> = self.0.iter().map(|it| fold(it, leaf_shift)).collect();
        Agreement(folded.unwrap_or_default())
    }

    /// Keeps the digests on which both agree.
    pub(super) fn and(mut self, other: Agreement) -> Agreement {
        if self.0.is_empty() || other.0.is_empty() {
            return Agreement::default();
        }
        self.0.extend(other.0);
        self
    }

    pub(super) fn leaf_shift(&self) -> Option<u32> {
        self.0.first().map(|digests| digests.leaf_shift)
    }

    pub(super) fn digest(&self, leaf: u64) -> Option<u64> {
        let of = |it: &Digests| (it.leaf_shift, it.leaves.get(&leaf).copied().unwrap_or(0));
        let (first, others) = self.0.split_first()?;
        let expected = of(first);
        others.iter().all(|other| of(other) == expected).then_some(expected.1)
    }

    /// Returns the leaves in `range` that have records in some replica, with repetitions.
    pub(super) fn leaves(&self, range: RangeInclusive<u64>) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(move |it| it.leaves.range(range.clone()).map(|(leaf, _)| *leaf))
    }

    /// Returns a hash of the digests in `range`, if all are known.
    pub(super) fn hash(&self, range: RangeInclusive<u64>) -> Option<u64> {
        let of = |digests: &Digests| {
            let leaves = digests.leaves.range(range.clone()).filter(|(_, digest)| **digest != 0);
            leaves.fold(digests.leaf_shift.into(), |hash, (leaf, digest)| {
                xxh3_64_with_seed([leaf.to_le_bytes(), digest.to_le_bytes()].as_flattened(), hash)
            })
        };
        let (first, others) = self.0.split_first()?;
        Some(of(first)).filter(|hash| others.iter().all(|other| of(other) == *hash))
    }
}
