//! Tests specific to the `posix` backend. The `io_conformance` tests cover behaviour common to all
//! backends.

use super::*;
use crate::io::{AlignedBuffer, Operation, Request, read_whole, write_full};

#[test]
fn unsupported_direct_io_falls_back_to_buffered() {
    let disk = PosixDisk::new();
    let file = disk.open(Path::new("/proc/version"), OpenMode::READ_DIRECT).unwrap();
    assert!(!file.direct());
    assert!(file.read_at(0, &mut [0; 10]).unwrap() > 0);
}

#[test]
fn a_file_system_without_a_size_is_not_reported_as_full() {
    let error = PosixDisk::new().free_bytes(Path::new("/proc")).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
}

#[test]
fn mapped_file_has_no_holes() {
    use std::os::unix::fs::MetadataExt;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("map");
    let disk = PosixDisk::new();
    let file = disk.open(&path, OpenMode::CREATE).unwrap();
    write_full(&*file, 0, b"kept", false).unwrap();
    let map = disk.map_shared(&path, 1 << 20).unwrap();
    file.sync_data().unwrap();
    assert!(std::fs::metadata(&path).unwrap().blocks() * 512 >= 1 << 20);
    // SAFETY: the offset is within the mapping.
    unsafe { *map.pointer().add(4) = b'!' };
    assert!(read_whole(&disk, &path, 1 << 20).unwrap().starts_with(b"kept!\0"));
}

#[test]
fn lock_applies_to_the_file_currently_at_the_path() {
    // A process opens the lock file just before the database is destroyed. Its lock must still
    // exclude a process that creates a new database at the same path.
    let directory = tempfile::tempdir().unwrap();
    let (path, disk) = (directory.path().join("LOCK"), PosixDisk::new());
    let stale_file = std::cell::RefCell::new(Some(file::open_for_update(&path).unwrap()));
    disk.remove(&path).unwrap();
    let open = || stale_file.take().map_or_else(|| file::open_for_update(&path), Ok);
    let lock = PosixLock::acquire(&path, libc::LOCK_EX, open).unwrap();
    let error = disk.lock(&path).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    drop(lock);
    disk.lock(&path).unwrap();
    // Locking fails if another process keeps unlinking the file.
    let open_and_unlink = || {
        let file = file::open_for_update(&path);
        disk.remove(&path)?;
        file
    };
    let error = PosixLock::acquire(&path, libc::LOCK_EX, open_and_unlink).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
}

#[test]
fn queue_accepts_more_requests_than_its_depth() {
    let directory = tempfile::tempdir().unwrap();
    let disk = PosixDisk::new();
    let file = disk.open(&directory.path().join("f"), OpenMode::CREATE).unwrap();
    for depth in [0, 1, 2, 30] {
        let mut queue = disk.queue(depth);
        for token in 0..200 {
            let buffer = AlignedBuffer::copy_of(&[token as u8; 512]);
            let (operation, offset) = (Operation::Write, token * 512);
            queue.push(Request { token, file: file.clone(), operation, offset, buffer });
            if token % 50 == 0 {
                queue.submit();
            }
        }
        assert_eq!(queue.in_flight(), 200);
        let mut tokens: Vec<u64> = std::iter::from_fn(|| queue.wait()).map(|c| c.token).collect();
        tokens.sort_unstable();
        assert_eq!(tokens, (0..200).collect::<Vec<_>>());
    }
}
