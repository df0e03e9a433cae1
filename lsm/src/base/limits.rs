//! The fixed limits of the storage engine.

use crate::base::format_version::FormatVersion;

/// Maximum key length in bytes (64 KiB).
pub const KEY_BYTES_MAX: usize = 64 << 10;

/// Maximum value length in bytes (64 MiB).
pub const VALUE_BYTES_MAX: usize = 64 << 20;

/// Maximum encoded size of a write batch in bytes (1 GiB).
pub const BATCH_BYTES_MAX: usize = 1 << 30;

/// Maximum length of a keyspace name in bytes.
pub const KEYSPACE_NAME_BYTES_MAX: usize = 255;

/// Maximum number of keyspaces in a database, not counting dropped ones.
pub const KEYSPACE_COUNT_MAX: usize = 1 << 16;

/// Number of levels in a keyspace, including L0.
pub const LEVEL_COUNT: usize = 7;

/// The number of [`FormatVersion::NEWEST`], the newest on-disk format that this release can read.
pub const FORMAT_VERSION: u32 = FormatVersion::NEWEST.number();

/// Maximum file number, WAL epoch, or item count within one file. No database reaches this value,
/// so a larger one indicates corruption.
pub const NUMBER_MAX: u64 = (1 << 56) - 1;

/// Safety factor for monotonic counters (file numbers, epochs, sequence numbers and LSNs).
///
/// Opening a database reports corruption if a counter exceeds its maximum divided by this factor.
/// No real workload reaches that value, and a counter that starts above it could overflow while the
/// database is open.
pub const NUMBER_SHARE_MAX: u64 = 2;

/// Alignment in bytes of the offsets, lengths and buffer addresses used for direct I/O.
pub const IO_ALIGN: usize = 4096;

const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX + 64 < BATCH_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX < u32::MAX as usize / 2);
