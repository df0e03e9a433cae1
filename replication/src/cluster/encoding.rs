//! The framing of an encoded state or delta.
//!
//! ```text
//! prefix                     | postcard(value)                       | XXH3-64 with seed 0
//! prefix                     | postcard(value) | postcard(Extension) | XXH3-64 with seed 1
//! prefix | postcard(version) | postcard(value) | postcard(Extension) | XXH3-64 with seed 2
//! ```
//!
//! The checksum is little-endian, and covers everything before it. Without it, a flipped bit could
//! make a node drop a keyspace. The seed makes a release reject the forms that it lacks: 0.3.0 has
//! the second, and every cluster version above 3 has the third. In that form, the limits on
//! replicas follow the extension if there are any.

use super::ClusterVersion;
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
    let version = extension.as_ref().and_then(|extension| extension.version);
    version.iter().for_each(|version| put_postcard(&mut bytes, version));
    put_postcard(&mut bytes, value);
    extension.iter().for_each(|extension| put_postcard(&mut bytes, extension));
    let limits = extension.as_ref().map(|it| &it.limits).filter(|it| !it.is_empty());
    version.and(limits).iter().for_each(|limits| put_postcard(&mut bytes, limits));
    let seed = u64::from(extension.is_some()) + u64::from(version.is_some());
    let checksum = xxh3_64_with_seed(&bytes, seed);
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
        Some((body, [0, 1, 2].into_iter().find(matches)?))
    });
    let (body, seed) = verified.ok_or("checksum mismatch")?;
    let body = body.strip_prefix(prefix).ok_or("unknown format version; upgrade this node")?;
    let (version, body) = match seed {
        2 => {
            let (number, rest) = postcard::take_from_bytes(body).map_err(|it| it.to_string())?;
            (Some(<ClusterVersion as TryFrom<u32>>::try_from(number)?), rest)
        }
        _ => (None, body),
    };
    let decoded = match seed {
        0 => postcard::from_bytes(body).map(|value| ((value, Extension::default()), &[][..])),
        _ => postcard::take_from_bytes(body),
    };
    let ((value, mut extension), rest) = decoded.map_err(|error| error.to_string())?;
    extension.version = version;
    if version.is_some() && !rest.is_empty() {
        extension.limits = postcard::from_bytes(rest).map_err(|error| error.to_string())?;
    }
    Ok((value, extension))
}
