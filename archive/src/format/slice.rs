//! The slices of a base, and when to rewrite them.

use super::file::File;
use crate::base::span::Span;
use serde::{Deserialize, Serialize};

pub(crate) const LAYER_COUNT_MAX: usize = 8;

/// The entries of a key range within one tablet. They fit in memory.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Slice {
    pub(crate) span: Span,
    /// A token, shifted right by this number, gives its Merkle leaf.
    pub(crate) leaf_shift: u32,
    /// A hash of the digests of all leaves, if they were stable while the entries were read.
    pub(crate) digest: Option<u64>,
    /// Oldest first. Successive bases share the first layers.
    pub(crate) layers: Vec<Layer>,
}

/// The difference from the earlier layers of a slice.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Layer {
    pub(crate) summary: File,
    /// The added entries, in order.
    pub(crate) data: Option<File>,
    /// Their size in memory.
    pub(crate) weight: u32,
    pub(crate) added: u32,
    pub(crate) removed: u32,
}

fn sum(layers: &[Layer], field: fn(&Layer) -> u32) -> u64 {
    layers.iter().map(|layer| u64::from(field(layer))).sum()
}

impl Slice {
    pub(crate) fn files(&self) -> impl Iterator<Item = File> {
        self.layers.iter().flat_map(|layer| [layer.summary].into_iter().chain(layer.data))
    }

    /// Returns false once the slice has doubled, or half of its stored entries are obsolete.
    pub(crate) fn is_reusable(&self) -> bool {
        let Some((first, later)) = self.layers.split_first() else { return false };
        sum(later, |it| it.weight) < first.weight.into()
            && 2 * sum(later, |it| it.removed) < sum(&self.layers, |it| it.added)
    }

    /// Returns the number of layers to build the next one on. At the limit, that one replaces the
    /// last layers, back to one that is larger than its successors together.
    pub(crate) fn reusable_count(&self) -> usize {
        let (layers, count) = (&self.layers, self.layers.len());
        if count < LAYER_COUNT_MAX {
            return count;
        }
        let is_small = |index: &usize| {
            u64::from(layers[*index].weight) <= sum(&layers[index + 1..], |it| it.weight)
        };
        (1..count).find(is_small).unwrap_or(count - 1)
    }
}
