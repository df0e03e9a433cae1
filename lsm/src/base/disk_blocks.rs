//! Estimates the disk space of files, which take whole blocks.

/// The disk space of the smallest file, on common file systems.
pub const DISK_BLOCK_BYTES: u64 = 4096;

/// Returns the disk space of a file of `bytes`.
#[inline]
pub fn allocated_bytes(bytes: u64) -> u64 {
    bytes.next_multiple_of(DISK_BLOCK_BYTES)
}

/// Returns the disk space of a blob file whose values end at `bytes`. If they fill more than one
/// block, a block of parity may follow.
pub fn allocated_blob_bytes(bytes: u64) -> u64 {
    allocated_bytes(bytes) + if bytes > DISK_BLOCK_BYTES { DISK_BLOCK_BYTES } else { 0 }
}
