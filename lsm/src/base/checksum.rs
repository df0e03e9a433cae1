//! CRC-32C checksums that cover both the data and its location.
//!
//! An intact block in the wrong file or at the wrong offset must fail verification, so the file's
//! identity and the offset are fed to the CRC before the data. TigerBeetle and RocksDB's
//! `format_version` 6 do the same.

use crate::base::planted::{Bug, planted};

/// Returns the CRC-32C of `bytes` stored at `offset` in `owner` (such as a table id or a WAL
/// epoch).
#[inline]
pub fn context_checksum(owner: u64, offset: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(context_seed(owner, offset), bytes)
}

/// Returns the CRC of `owner` and `offset` alone. Add the data with [`extend`].
#[inline]
pub fn context_seed(owner: u64, offset: u64) -> u32 {
    // `planted` is always false except in mutation-testing builds.
    let (owner, offset) =
        if planted(Bug::ChecksumIgnoresLocation) { (0, 0) } else { (owner, offset) };
    let mut context = [0; 16];
    context[..8].copy_from_slice(&owner.to_le_bytes());
    context[8..].copy_from_slice(&offset.to_le_bytes());
    crc32c::crc32c(&context)
}

/// Returns the running CRC `crc` extended with `bytes`.
#[inline]
pub fn extend(crc: u32, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_depends_on_owner_and_offset() {
        let checksum = context_checksum(7, 4096, b"block");
        assert_ne!(checksum, context_checksum(7, 8192, b"block"));
        assert_ne!(checksum, context_checksum(8, 4096, b"block"));
        assert_eq!(checksum, extend(context_seed(7, 4096), b"block"));
    }
}
