//! The framing of an encoded state or delta.
//!
//! ```text
//! prefix | postcard(value)                       | XXH3-64 with seed 0, little-endian
//! prefix | postcard(value) | postcard(Extension) | XXH3-64 with seed 1
//! ```
//!
//! The checksum covers everything before it. Without it, a flipped bit could make a node drop a
//! keyspace. Versions up to 0.2.0 would ignore an extension, so its seed makes them reject it.

use super::extension::Extension;
use crate::base::coding::put_postcard;
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) fn encode(
    prefix: &[u8],
    value: &impl Serialize,
    extension: Option<Extension>,
) -> Vec<u8> {
    let mut bytes = prefix.to_vec();
    put_postcard(&mut bytes, value);
    extension.iter().for_each(|extension| put_postcard(&mut bytes, extension));
    let checksum = xxh3_64_with_seed(&bytes, extension.is_some().into());
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Decodes the output of [`encode`], or returns the cause of the failure.
pub(super) fn decode<T: DeserializeOwned>(
    prefix: &[u8],
    bytes: &[u8],
) -> Result<(T, Extension), String> {
    let verified = bytes.split_last_chunk::<8>().and_then(|(body, checksum)| {
        let matches = |seed: &u64| xxh3_64_with_seed(body, *seed).to_le_bytes() == *checksum;
        Some((body, [0, 1].into_iter().find(matches)?))
    });
    let (body, seed) = verified.ok_or("checksum mismatch")?;
    let body = body.strip_prefix(prefix).ok_or("unknown format version; upgrade this node")?;
    let decoded = match seed {
        0 => postcard::from_bytes(body).map(|value| (value, Extension::default())),
        _ => postcard::from_bytes(body),
    };
    decoded.map_err(|error| error.to_string())
}
