//! The encoding of programs and internal records: a format number, followed by postcard.

use super::error::{Error, Result};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

const FORMAT: u8 = 1;

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    encode_with_capacity(value, 128)
}

pub(crate) fn encode_with_capacity(value: &impl Serialize, capacity: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(capacity);
    bytes.push(FORMAT);
    postcard::to_io(value, bytes).expect("encoding into memory cannot fail").into()
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let body = bytes.strip_prefix(&[FORMAT]);
    body.and_then(|body| postcard::from_bytes(body).ok()).ok_or_else(Error::malformed_record)
}
