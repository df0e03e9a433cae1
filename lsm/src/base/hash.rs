//! The user key hash. An operation computes it once and reuses it for every filter and fingerprint.

/// Returns the 64-bit XXH3 hash of a user key. The hash is part of the table format, because the
/// filters and fingerprints on disk are derived from it.
#[inline]
pub fn key_hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

/// Distinguishes a prefix from an identical whole key in a filter. Part of the table format.
const PREFIX_SALT: u64 = 0x9e37_79b9_7f4a_7c15;

/// Returns the hash of a key prefix, for use in prefix filters.
#[inline]
pub fn prefix_hash(prefix: &[u8]) -> u64 {
    key_hash(prefix) ^ PREFIX_SALT
}
