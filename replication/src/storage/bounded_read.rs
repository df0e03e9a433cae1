//! Point reads that stop at a size limit, like RocksDB's `value_size_soft_limit`.

use super::{ColumnFamily, Keys, ReadLimit, StoreRequest, Values};
use bytes::Bytes;

/// The total size of the values that a bounded read yields.
pub(crate) const READ_BYTES_MAX: usize = 48 << 20;
/// The number of values that a bounded read loads at a time, and so the most that it loads in vain.
pub(super) const LOAD_COUNT_MAX: usize = 4;

/// Returns a bounded read of `keys`. Pass the values of its response to [`trim`].
pub(crate) fn request(family: ColumnFamily, keys: Keys) -> StoreRequest {
    let is_bounded = keys.len() > LOAD_COUNT_MAX;
    let limit = if is_bounded { ReadLimit::Bytes(READ_BYTES_MAX) } else { ReadLimit::None };
    StoreRequest::Read(family, keys, limit)
}

/// Returns the values of as many of the first `key_count` keys as fit in [`READ_BYTES_MAX`].
pub(crate) fn trim(mut values: Values, key_count: usize) -> Values {
    let mut bytes = 0;
    let fitting = values.iter().take(key_count).take_while(|value| {
        bytes += value.as_ref().map_or(0, Bytes::len);
        bytes <= READ_BYTES_MAX
    });
    values.truncate(fitting.count());
    values
}

/// Reads `keys` as of `snapshot` until their values exceed `bytes_max`. `has_blobs` must be true
/// only if the keyspace stores its large values in blob files.
#[cfg(feature = "lsm")]
pub(super) async fn read(
    keyspace: treering_lsm::Keyspace,
    snapshot: treering_lsm::Snapshot,
    keys: Vec<Bytes>,
    bytes_max: usize,
    has_blobs: bool,
) -> Result<Values, treering_lsm::Error> {
    use treering_lsm::{Cached, ReadOptions};

    let options = ReadOptions { snapshot: Some(snapshot), ..ReadOptions::default() };
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let cached = keyspace.multi_get_cached(&keys, &options);
    let is_uncached = |index: &usize| matches!(cached[*index], Ok(Cached::Unknown));
    let uncached: Vec<_> = (0..keys.len()).filter(is_uncached).map(|index| keys[index]).collect();
    if has_blobs && uncached.len() > LOAD_COUNT_MAX {
        // This caches all small values in one round of disk reads. The reads below report errors.
        drop(keyspace.inline_only().multi_get_async(&uncached, &options).await);
    }
    let (mut chunks, mut loaded) = (uncached.chunks(LOAD_COUNT_MAX), Vec::new().into_iter());
    let (mut values, mut bytes) = (Values::with_capacity(keys.len()), 0);
    for cached in cached {
        let value = match cached? {
            Cached::Value(value) => Some(value),
            Cached::Nothing => None,
            Cached::Unknown => {
                if loaded.as_slice().is_empty()
                    && let Some(chunk) = chunks.next()
                {
                    loaded = keyspace.multi_get_async(chunk, &options).await.into_iter();
                }
                loaded.next().expect("every uncached key is in a chunk")?
            }
        };
        bytes += value.as_ref().map_or(0, |value| value.len());
        if bytes > bytes_max {
            break;
        }
        values.push(value.map(Bytes::from_owner));
    }
    Ok(values)
}
