//! Fuzzes the decoder for write batches, as they are stored in WAL records.
//!
//! ```text
//! input:  count u8 │ operations
//! ```
//!
//! Invariant: decoding either fails with an error that has an offset, or yields operations that are
//! within the size limits and round-trip through `BatchBuilder`. The reader allocates no memory.

use crate::Target;
use crate::input::Input;
use treering_lsm::base::key::{KeyspaceId, Kind};
use treering_lsm::format::batch::{BatchBuilder, BatchReader};
use treering_lsm::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

pub(crate) const TARGET: Target = Target {
    name: "batch",
    invariant: "a batch is rejected or its operations round-trip through the builder",
    run,
    seeds,
};

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let count = input.u8();
    let bytes = input.rest();
    // Map 255 to a count that is too large for any input.
    let count = if count == u8::MAX { u32::MAX } else { u32::from(count) };
    let mut operations = Vec::new();
    for item in BatchReader::new(bytes, count) {
        match item {
            Ok(operation) => operations.push(operation),
            Err(error) => {
                assert!(error.offset <= bytes.len() && !error.detail.is_empty());
                return;
            }
        }
    }
    assert_eq!(operations.len(), count as usize);
    let mut builder = BatchBuilder::new();
    for operation in &operations {
        let bound_extra_bytes = usize::from(operation.kind == Kind::DeleteRange);
        assert!((1..=KEY_BYTES_MAX + bound_extra_bytes).contains(&operation.key.len()));
        assert!(operation.value.len() <= VALUE_BYTES_MAX);
        let pushed = match operation.kind {
            Kind::Put => builder.push_put(operation.keyspace, operation.key, operation.value),
            Kind::Delete => builder.push_delete(operation.keyspace, operation.key),
            Kind::Merge => builder.push_merge(operation.keyspace, operation.key, operation.value),
            Kind::DeleteRange => {
                builder.push_delete_range(operation.keyspace, operation.key, operation.value)
            }
        };
        pushed.expect("a decoded operation is within the size limits");
    }
    assert_eq!(builder.len(), count);
    assert!(builder.bytes().len() <= bytes.len());
    assert!(builder.reader().eq(operations.into_iter().map(Ok)));
}

fn seeds() -> Vec<Vec<u8>> {
    let mut builder = BatchBuilder::new();
    let mut seeds = vec![vec![0], vec![255, 0]];
    for (i, length) in [1usize, 7, 200, 300].into_iter().enumerate() {
        let keyspace = KeyspaceId(1 << (i * 8));
        builder.push_put(keyspace, &vec![b'k'; length], &vec![b'v'; length - 1]).expect("fits");
        builder.push_delete(keyspace, &vec![b'd'; length]).expect("fits");
        builder.push_merge(keyspace, &vec![b'm'; length], &vec![b'v'; length - 1]).expect("fits");
        let end = vec![b'd'; if i % 2 == 0 { 0 } else { length + 1 }];
        builder.push_delete_range(keyspace, &vec![b'd'; length], &end).expect("fits");
        seeds.push([&[builder.len() as u8], builder.bytes()].concat());
    }
    seeds
}
