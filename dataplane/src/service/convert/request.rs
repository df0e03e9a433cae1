//! Validates clients' protobuf requests and converts them to requests of the replication layer.
//!
//! [`Entry::seen`] is a write's causal context: it identifies the values that the client has read
//! and that the write replaces.

use super::response::new_error;
use crate::base::planted::{Bug, planted};
use crate::base::wire::v1::{
    BulkLoadRequest, DeleteRequest, Error, ErrorReason, GetRequest, Level as WireLevel, PutRequest,
    ReadOptions, WriteOptions, WriteRequest,
};
use crate::driver::Driver;
use bytes::BytesMut;
use std::time::Duration;
use tonic::Code;
use tonic::metadata::MetadataMap;
use treering_replication::base::time::Timestamp;
use treering_replication::request::{
    Entry, Level, QuorumMode, Read, ReadTarget, Request, Version, Write,
};
use treering_replication::storage::Key;
use treering_replication::version::{CausalContext, OperationId};

/// The timeout of an operation if the client sets neither a timeout nor a deadline.
const DEFAULT_TIMEOUT_MS: u32 = 5000;
/// Longer timeouts are clamped to this value.
const TIMEOUT_MS_MAX: u32 = 3_600_000;
/// The size of the token and the length that precede a short stored key.
pub(crate) const KEY_OVERHEAD_BYTES: usize = 9;

pub(crate) fn invalid_argument(message: impl Into<String>) -> Error {
    new_error(Code::InvalidArgument, ErrorReason::Invalid, message)
}

/// Parses the `grpc-timeout` header: up to 8 digits and a unit. Returns `None` if it is missing or
/// malformed.
pub(crate) fn parse_grpc_timeout(headers: &MetadataMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count = u64::from(digits.parse::<u32>().ok().filter(|_| digits.len() <= 8)?);
    Some(match unit {
        "H" => Duration::from_secs(count.saturating_mul(3600)),
        "M" => Duration::from_secs(count.saturating_mul(60)),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Returns the timeout of an operation from its options and the deadline of its call.
#[inline]
pub(crate) fn timeout_ms(requested_timeout: u32, deadline: Option<Duration>) -> u32 {
    // Leave 10% of the deadline for the response to reach the client.
    let deadline_ms = deadline.map(|it| it.mul_f64(0.9).as_millis().try_into().unwrap_or(u32::MAX));
    let timeout_ms = match requested_timeout {
        0 => deadline_ms.unwrap_or(DEFAULT_TIMEOUT_MS),
        requested_ms => deadline_ms.map_or(requested_ms, |it| it.min(requested_ms)),
    };
    timeout_ms.clamp(1, TIMEOUT_MS_MAX)
}

#[inline]
fn parse_level(level: i32, replicas: u32) -> Option<Level> {
    if replicas > 0 {
        return u8::try_from(replicas).ok().map(Level::Count);
    }
    Some(match WireLevel::try_from(level).ok()? {
        WireLevel::Quorum if planted(Bug::QuorumParsedAsOne) => Level::ONE,
        WireLevel::Linearizable if planted(Bug::LinearizableParsedAsQuorum) => Level::Quorum,
        WireLevel::Unspecified | WireLevel::Quorum => Level::Quorum,
        WireLevel::Any => Level::Any,
        WireLevel::One => Level::ONE,
        WireLevel::Two => Level::TWO,
        WireLevel::LocalQuorum => Level::LocalQuorum,
        WireLevel::EachQuorum => Level::EachQuorum,
        WireLevel::All => Level::All,
        WireLevel::Linearizable => Level::Linearizable,
    })
}

pub(crate) fn require_level(level: i32, replicas: u32) -> Result<Level, Error> {
    parse_level(level, replicas).ok_or_else(|| match replicas {
        0 => invalid_argument(format!("unknown consistency level {level}")),
        _ => invalid_argument(format!(
            "the request asks for {replicas} replicas; the maximum is 255"
        )),
    })
}

fn parse_mode(is_sloppy: bool, is_strict: bool) -> Result<QuorumMode, Error> {
    match (is_sloppy, is_strict) {
        (false, false) => Ok(QuorumMode::Default),
        (true, false) => Ok(QuorumMode::Sloppy),
        (false, true) => Ok(QuorumMode::Strict),
        (true, true) => Err(invalid_argument("set either sloppy or strict, not both")),
    }
}

pub(crate) fn write_mode(options: Option<WriteOptions>) -> Result<QuorumMode, Error> {
    options.map_or(Ok(QuorumMode::Default), |options| parse_mode(options.sloppy, options.strict))
}

pub(crate) fn build_key(key: &[u8], sort: &[u8]) -> Result<Key, Error> {
    Key::new(key, sort).map_err(|error| invalid_argument(error.to_string()))
}

pub(crate) fn decode_context(context: Option<&[u8]>) -> Result<Option<CausalContext>, Error> {
    let decode = |bytes: &[u8]| match bytes.is_empty() {
        true => Ok(CausalContext::EMPTY),
        false => postcard::from_bytes(bytes).map_err(|_| {
            invalid_argument(
                "invalid causal context; pass back the context bytes of a read unchanged",
            )
        }),
    };
    let context = context.filter(|bytes| !(planted(Bug::EmptyContextDropped) && bytes.is_empty()));
    context.map(decode).transpose()
}

/// Converts a TTL to an expiry in cluster time. A TTL of 0 means that the value does not expire.
#[inline]
pub(crate) fn expiry_ms(ttl_ms: u64, driver: &Driver) -> Result<Option<u64>, Error> {
    if ttl_ms == 0 {
        return Ok(None);
    }
    let now_ms = driver.ttl_start_ms().ok_or_else(|| {
        let message = "the node is starting and does not know the cluster time yet; retry shortly";
        let starting = new_error(Code::ResourceExhausted, ErrorReason::Overloaded, message);
        Error { retry_after_ms: 100, ..starting }
    })?;
    Ok(Some(now_ms.saturating_add(ttl_ms)))
}

pub(crate) fn build_read(
    target: ReadTarget,
    options: Option<ReadOptions>,
    timeout_ms: u32,
) -> Result<Request, Error> {
    let options = options.unwrap_or_default();
    let level = require_level(options.level, options.replicas)?;
    let mut read = Read::new(target, level);
    (read.mode, read.timeout_ms) = (parse_mode(options.sloppy, options.strict)?, timeout_ms);
    read.session = (options.min_version > 0).then_some(Version(options.min_version));
    if read.mode == QuorumMode::Sloppy && read.session.is_some() {
        return Err(invalid_argument("set either sloppy or min_version, not both"));
    }
    Ok(read.into())
}

fn write_request(
    entries: Vec<Entry>,
    options: Option<&WriteOptions>,
    timeout_ms: u32,
) -> Result<Request, Error> {
    build_write(entries, options, timeout_ms).map(Request::Write)
}

#[inline]
pub(crate) fn build_write(
    entries: Vec<Entry>,
    options: Option<&WriteOptions>,
    timeout_ms: u32,
) -> Result<Write, Error> {
    let options = options.copied().unwrap_or_default();
    let mut write = Write::new(entries, require_level(options.level, options.replicas)?);
    write.operation = OperationId(options.operation);
    write.age_ms = (options.age_ms > 0).then_some(options.age_ms);
    write.mode = parse_mode(options.sloppy, options.strict)?;
    (write.is_synced, write.timeout_ms) = (!options.unsynced, timeout_ms);
    write.after = Timestamp(options.after);
    Ok(write)
}

/// Converts a point read.
pub(crate) fn from_get(request: &GetRequest, timeout_ms: u32) -> Result<Request, Error> {
    let target = ReadTarget::key(build_key(&request.key, &request.sort)?);
    build_read(target, request.options, timeout_ms)
}

/// Returns the consistency level of a direct read, or `None` if the options are invalid or have a
/// session token.
#[inline]
pub(crate) fn read_level(options: Option<ReadOptions>) -> Option<Level> {
    let options = options.unwrap_or_default();
    parse_level(options.level, options.replicas)
        .filter(|_| !(options.sloppy && options.strict) && options.min_version == 0)
}

/// Converts a put.
pub(crate) fn from_put(
    request: PutRequest,
    driver: &Driver,
    timeout_ms: u32,
) -> Result<Request, Error> {
    let entry = Entry {
        key: build_key(&request.key, &request.sort)?,
        value: Some(request.value),
        seen: decode_context(request.context.as_deref())?,
        expires: expiry_ms(request.ttl_ms, driver)?,
    };
    write_request(vec![entry], request.options.as_ref(), timeout_ms)
}

/// Converts a delete.
pub(crate) fn from_delete(request: &DeleteRequest, timeout_ms: u32) -> Result<Request, Error> {
    let (key, causal_context) =
        (build_key(&request.key, &request.sort)?, decode_context(request.context.as_deref())?);
    let entry = Entry { key, value: None, seen: causal_context, expires: None };
    write_request(vec![entry], request.options.as_ref(), timeout_ms)
}

/// Converts a batch of mutations to one partition.
pub(crate) fn from_batch(
    request: WriteRequest,
    driver: &Driver,
    timeout_ms: u32,
) -> Result<Request, Error> {
    if ![0, request.mutations.len()].contains(&request.expires_ms.len()) {
        return Err(invalid_argument("expires_ms must be empty, or have one time per mutation"));
    }
    let expiries = request.expires_ms.into_iter().chain(std::iter::repeat(0));
    let entries = request.mutations.into_iter().zip(expiries).map(|(mutation, expires_ms)| {
        Ok(Entry {
            key: build_key(&request.key, &mutation.sort)?,
            value: mutation.value,
            seen: decode_context(mutation.context.as_deref())?,
            expires: either_expiry_ms(mutation.ttl_ms, expires_ms, driver)?,
        })
    });
    write_request(entries.collect::<Result<_, Error>>()?, request.options.as_ref(), timeout_ms)
}

fn either_expiry_ms(ttl_ms: u64, expires_ms: u64, driver: &Driver) -> Result<Option<u64>, Error> {
    match (ttl_ms, expires_ms) {
        (ttl_ms, 0) => expiry_ms(ttl_ms, driver),
        (0, expires_ms) => Ok(Some(expires_ms)),
        _ => Err(invalid_argument("set either ttl_ms or expires_ms, not both")),
    }
}

/// Converts the rows of a load to the entries of a group. Their keys share one buffer.
pub(crate) fn from_bulk_load(
    load: BulkLoadRequest,
    driver: &Driver,
    timeout_ms: u32,
) -> Result<Write, Error> {
    let key_bytes = load.rows.iter().map(|row| KEY_OVERHEAD_BYTES + row.key.len() + row.sort.len());
    let mut keys = BytesMut::with_capacity(key_bytes.sum());
    let mut entries = Vec::with_capacity(load.rows.len());
    for row in load.rows {
        let key = Key::new_in(&row.key, &row.sort, &mut keys);
        entries.push(Entry {
            key: key.map_err(|error| invalid_argument(error.to_string()))?,
            value: Some(row.value),
            seen: load.keeps_values.then_some(CausalContext::EMPTY),
            expires: either_expiry_ms(row.ttl_ms, row.expires_ms, driver)?,
        });
    }
    let options = load.options.unwrap_or_default();
    build_write(entries, Some(&WriteOptions { strict: !options.sloppy, ..options }), timeout_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_is_parsed_validated_and_clamped() {
        let parse = |text: &str| {
            let mut headers = MetadataMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            parse_grpc_timeout(&headers)
        };
        assert_eq!(parse("2S"), Some(Duration::from_secs(2)));
        assert_eq!(parse("1500m"), Some(Duration::from_millis(1500)));
        for malformed in ["", "S", "5", "xS", "5s", "123456789S", "99999999999999999999S"] {
            assert_eq!(parse(malformed), None, "{malformed:?}");
        }
        assert_eq!(timeout_ms(0, None), 5000);
        assert_eq!(timeout_ms(300, Some(Duration::from_secs(1))), 300);
        assert_eq!(timeout_ms(u32::MAX, None), 3_600_000);
        assert_eq!(timeout_ms(0, Some(Duration::ZERO)), 1);
    }
}
