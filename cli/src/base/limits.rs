//! The limits that the nodes enforce. Commands check them early, to name the offending input.

/// The maximum combined size of a partition key and a sort key.
pub(crate) const KEY_BYTES_MAX: usize = 32 << 10;
/// The maximum size of a value, and of all siblings of an entry together.
pub(crate) const VALUE_BYTES_MAX: usize = 16 << 20;
/// The maximum number of siblings that a write may leave.
pub(crate) const SIBLING_COUNT_MAX: usize = 100;
/// The maximum number of writes in a batch.
pub(crate) const ENTRY_COUNT_MAX: usize = 1024;
/// The maximum number of rows in a load.
#[allow(dead_code, reason = "Rust 1.88 does not count its use in an assertion")]
pub(crate) const LOAD_ROW_COUNT_MAX: usize = 16_384;

#[cfg(test)]
mod tests {
    use super::*;
    use treering_replication::{engine, request, store, version};

    #[test]
    fn limits_are_those_of_the_nodes() {
        assert_eq!(KEY_BYTES_MAX, store::KEY_BYTES_MAX);
        assert_eq!(VALUE_BYTES_MAX, engine::VALUE_BYTES_MAX);
        assert_eq!(SIBLING_COUNT_MAX, version::SIBLING_COUNT_MAX);
        assert_eq!(ENTRY_COUNT_MAX, engine::ENTRY_COUNT_MAX);
        assert_eq!(LOAD_ROW_COUNT_MAX, request::GROUP_ENTRY_COUNT_MAX);
    }
}
