//! The rules for how the storage engine must react to a failed disk call: which errors it may hide
//! from the caller, and which must poison the database. A poisoned database rejects all writes
//! until it is reopened. The ballast file is reserved space that the engine frees when the disk is
//! full.

use super::injection::InjectionKind;
use treering_lsm::file::name::FileKind;
use treering_lsm::io::sim::Call;

/// The database file that a disk call accesses, or `None` for any other path, such as the
/// directory.
pub type TargetFile = Option<FileKind>;

/// A disk call that failed with an injected error.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct InjectedError {
    /// The kind of call.
    pub call: Call,
    /// The file that it accessed.
    pub file: TargetFile,
    /// The call's index in the probe's trace.
    pub index: usize,
    /// The preceding call, if any.
    pub previous: Option<(Call, TargetFile)>,
}

impl InjectedError {
    /// Returns true for a manifest write that directly follows a sync of that manifest. This is the
    /// mark record, which notes that the preceding edit is durable.
    pub fn is_manifest_mark(&self) -> bool {
        let is_manifest = matches!(self.file, Some(FileKind::Manifest(_)));
        is_manifest && self.call == Call::Write && self.previous == Some((Call::Sync, self.file))
    }
}

/// The effect of an error on later writes, in increasing order of severity.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Consequence {
    /// Writes must continue to work.
    None,
    /// Writes may be rejected until the database is reopened.
    MayPoison,
    /// Writes must be rejected until the database is reopened.
    MustPoison,
}

/// Returns the counter name for the reason why the storage engine may hide this error from the
/// caller, or `None` if it must report the error.
///
/// `next` is the call that followed the failed one. If the error occurred while opening the
/// database, `open_calls` holds the calls from the failed one onwards. Otherwise it is empty.
pub(super) fn tolerated_reason(
    error: InjectedError,
    kind: InjectionKind,
    next: Option<(Call, TargetFile)>,
    open_calls: &[(Call, TargetFile)],
) -> Option<&'static str> {
    let remove_ballast = (Call::Remove, Some(FileKind::Ballast));
    match (error.call, error.file) {
        // If the disk is full during an open, the engine deletes the ballast file and retries.
        _ if kind == InjectionKind::Enospc && open_calls.contains(&remove_ballast) => {
            Some("opened_anew")
        }
        // Without a ballast file, the open defers its recovery, which lists the directory again.
        (Call::List, _)
            if kind == InjectionKind::Enospc && open_calls.get(1) == Some(&(Call::List, None)) =>
        {
            Some("recovery_deferred")
        }
        // The file is orphaned. The next open deletes or reuses it.
        (Call::Remove, _) => Some("remove"),
        // A dictionary that cannot be read is rebuilt from the file's parity.
        (Call::Read, Some(FileKind::Blob(_))) if next == Some((Call::Size, error.file)) => {
            Some("parity")
        }
        // After a failed read-ahead, the engine reads only the value that it needs.
        (Call::Read, Some(FileKind::Blob(_))) if next == Some((Call::Read, error.file)) => {
            Some("read_ahead")
        }
        // Only repair reads the manifest's mirror, and a failed write is repeated.
        (_, Some(FileKind::Mirror(_))) => Some("mirror"),
        // The ballast file is optional.
        (_, Some(FileKind::Ballast)) => Some("ballast"),
        // The free space check is retried later.
        (Call::FreeBytes, _) => Some("free_bytes"),
        // Without the WAL ring buffer's file, commits are written directly to their segment.
        (
            Call::Map | Call::Open | Call::Size | Call::SetSize | Call::Write,
            Some(FileKind::Ring),
        ) => Some("ring"),
        // The preceding edit is durable. The mark only improves corruption detection.
        (Call::Write, Some(FileKind::Manifest(_))) if error.is_manifest_mark() => Some("mark"),
        // Preallocating WAL space is an optimization. A write that needs the space reports the full
        // disk itself.
        (Call::Open | Call::Write, Some(FileKind::Wal(_))) if kind == InjectionKind::Enospc => {
            Some("space_ahead")
        }
        // A second descriptor for another write mode is optional, because the segment is already
        // open.
        (Call::Open | Call::Size, Some(FileKind::Wal(_))) => Some("other_way"),
        // Releasing unused WAL space on close is best effort.
        (Call::SetSize, Some(FileKind::Wal(_))) => Some("space_back"),
        // After a full disk, an edit is rewritten once the ballast file has been deleted. A
        // manifest rollover can wait, because the old manifest is still current. So can an update
        // of the manifest length in `CURRENT`.
        (_, Some(FileKind::Manifest(_) | FileKind::Temporary)) if kind == InjectionKind::Enospc => {
            Some("manifest_full")
        }
        (Call::SyncDirectory, _)
            if kind == InjectionKind::Enospc
                && matches!(
                    error.previous,
                    Some(
                        (Call::Write, Some(FileKind::Manifest(_))) | (_, Some(FileKind::Mirror(_)))
                    )
                ) =>
        {
            Some("manifest_full")
        }
        _ => None,
    }
}

/// Returns the effect of an error on later writes. This encodes the guarantees on poisoning and
/// full disks in `docs/developing/durability.md`.
pub(super) fn consequence(error: InjectedError, kind: InjectionKind) -> Consequence {
    let is_wal_or_manifest = matches!(error.file, Some(FileKind::Wal(_) | FileKind::Manifest(_)));
    let is_data_file = matches!(error.file, Some(FileKind::Table(_) | FileKind::Blob(_)));
    let is_disk_full = kind == InjectionKind::Enospc;
    match error.call {
        _ if matches!(error.file, Some(FileKind::Mirror(_))) => Consequence::None,
        Call::Sync | Call::CheckWriteback if is_wal_or_manifest => Consequence::MustPoison,
        Call::Write | Call::Sync if error.file == Some(FileKind::Temporary) && !is_disk_full => {
            Consequence::MustPoison
        }
        Call::SyncDirectory | Call::Sync if !is_data_file => Consequence::MayPoison,
        // A full disk is a recoverable condition in all remaining cases.
        _ if is_disk_full || error.is_manifest_mark() => Consequence::None,
        Call::Write | Call::WriteDurable if is_wal_or_manifest => Consequence::MustPoison,
        // Failed reads, listings and removals change no state, and background jobs are retried. The
        // engine also works without a memory mapping or a ballast file.
        Call::Read | Call::Remove | Call::FreeBytes | Call::Map | Call::List => Consequence::None,
        _ if is_data_file || error.file == Some(FileKind::Ballast) => Consequence::None,
        _ => Consequence::MayPoison,
    }
}
