//! The operations of DynamoDB Streams. A shard closes when its tablet splits or its stream ends.

mod inspect;
mod position;
mod records;
mod seek;
#[cfg(test)]
mod tests;

pub(crate) use inspect::{describe_stream, list_streams};
pub(crate) use records::get_records;
pub(crate) use seek::get_shard_iterator;
