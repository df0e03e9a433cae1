//! Spreading split tablets over the shards of a node.
