//! Shard ids, sequence numbers and iterators. Clients store the first two, so their formats must
//! not change.

use crate::api::arn;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::schema::{BUCKET_COUNT_MAX, Stream};
use crate::model::shards::Shard;
use std::fmt;
use std::ops::RangeInclusive;

pub(super) const SHARD_ID_LENGTH: RangeInclusive<usize> = 28..=65;
const ITERATOR_LIFETIME_MS: u64 = 15 * 60 * 1000;

/// Gives a sequence number 21 digits, even after a client has converted it to an integer.
const SEQUENCE_BASE: u128 = 10_u128.pow(20);
/// The last 4 digits are the shard, so that a sequence number is unique in its stream.
const SEQUENCE_STEP: u128 = 10_000;
const _: () = assert!(2 * BUCKET_COUNT_MAX as u128 <= SEQUENCE_STEP);
/// The numbers of a shard exceed those of its parent, so those of an item always ascend.
const GENERATION_STEP: u128 = 10_u128.pow(19);

pub(super) fn shard_id(stream: Stream, shard: Shard) -> String {
    format!("shardId-{:020}-{:08}", stream.created_ms, shard.number())
}

pub(super) fn parse_shard_id(stream: Stream, id: &str) -> Result<Shard> {
    match id.rsplit_once('-').and_then(|it| stream.shard(it.1.parse().ok()?)) {
        Some(shard) if shard_id(stream, shard) == id => Ok(shard),
        _ => Err(Error::new(
            ErrorKind::ResourceNotFound,
            "Requested resource not found: Shard does not exist",
        )),
    }
}

fn starting_number(shard: Shard) -> u128 {
    SEQUENCE_BASE + u128::from(shard.generation()) * GENERATION_STEP + u128::from(shard.number())
}

pub(super) fn sequence_number(shard: Shard, sequence: u64) -> String {
    (starting_number(shard) + u128::from(sequence) * SEQUENCE_STEP).to_string()
}

pub(super) fn parse_sequence_number(shard: Shard, text: &str) -> Option<u64> {
    let offset = text.parse::<u128>().ok()?.checked_sub(starting_number(shard))?;
    (offset / SEQUENCE_STEP).try_into().ok().filter(|_| offset.is_multiple_of(SEQUENCE_STEP))
}

pub(super) fn trimmed() -> Error {
    let message = "The operation attempted to read past the oldest stream record in a shard";
    Error::new(ErrorKind::TrimmedDataAccess, message)
}

/// A position in a shard. It holds all of its state, so any node can continue from it. It is not
/// signed, because it grants no permission.
pub(super) struct ShardIterator<'a> {
    pub(super) stream_arn: &'a str,
    pub(super) shard_id: &'a str,
    /// The sequence of the next record, or [`OLDEST`].
    pub(super) next: u64,
    pub(super) issued_ms: u64,
}

/// The position of whichever record is the oldest at the time of the read.
pub(super) const OLDEST: u64 = 0;

impl ShardIterator<'_> {
    pub(super) fn parse(text: &str, now_ms: u64) -> Result<ShardIterator<'_>> {
        let parse = || {
            let mut fields = text.rsplitn(4, '|');
            Some(ShardIterator {
                issued_ms: fields.next()?.parse().ok()?,
                next: fields.next()?.parse().ok()?,
                shard_id: fields.next()?,
                stream_arn: fields.next().filter(|it| arn::parse_stream(it).is_ok())?,
            })
        };
        let iterator = parse().ok_or_else(|| Error::validation("Invalid ShardIterator"))?;
        if now_ms.saturating_sub(iterator.issued_ms) > ITERATOR_LIFETIME_MS {
            let message = "Iterator expired after 15 minutes; get another from GetShardIterator";
            return Err(Error::new(ErrorKind::ExpiredIterator, message));
        }
        Ok(iterator)
    }
}

impl fmt::Display for ShardIterator<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ShardIterator { stream_arn, shard_id, next, issued_ms } = self;
        write!(formatter, "{stream_arn}|{shard_id}|{next}|{issued_ms}")
    }
}
