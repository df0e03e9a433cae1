//! Conformance tests for the I/O backends. The same checks run on `sim`, `posix` and `uring`, and
//! on each of them wrapped in the `fault` backend with no faults configured.
//!
//! If io_uring is unavailable, its checks are skipped with a message on stderr. The fallback to
//! `posix` is tested in a child process whose seccomp filter blocks io_uring.

mod seccomp;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::limits::IO_ALIGN;
use treering_lsm::io::fault::{Call, Fault, FaultDisk, FaultKind};
use treering_lsm::io::posix::PosixDisk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::uring::UringDisk;
use treering_lsm::io::{
    AlignedBuffer, Disk, File, OpenMode, Operation, Queue, Request, parent, read_full, read_whole,
    write_full,
};

const UPDATE_MODE: OpenMode =
    OpenMode { write: true, create: true, exclusive: false, direct: false };

/// Runs `check` in an empty directory on `sim`, `posix` and `uring`.
fn on_each_base_backend(check: impl Fn(Arc<dyn Disk>, &Path)) {
    let sim = SimDisk::new(7);
    sim.create_directory(Path::new("/work")).unwrap();
    check(Arc::new(sim), Path::new("/work"));
    check(Arc::new(PosixDisk::new()), tempfile::tempdir().unwrap().path());
    match UringDisk::probe() {
        Ok(disk) => check(Arc::new(disk), tempfile::tempdir().unwrap().path()),
        Err(error) => eprintln!("skipped on uring: {error}"),
    }
}

/// Runs `check` in an empty directory on each backend, with and without a `FaultDisk` wrapper.
fn on_each_backend(check: impl Fn(&dyn Disk, &Path)) {
    on_each_base_backend(|disk, directory| check(&*disk, directory));
    on_each_base_backend(|disk, directory| {
        let disk = FaultDisk::new(disk, 3);
        check(&disk, directory);
        assert!(disk.io_count() > 0);
        assert_eq!(disk.fault_count(), 0, "a fault fired although none was configured");
    });
}

fn request(file: &Arc<dyn File>, token: u64, operation: Operation, bytes: &[u8]) -> Request {
    let offset = token * IO_ALIGN as u64;
    let buffer = AlignedBuffer::copy_of(bytes);
    Request { token, file: file.clone(), operation, offset, buffer }
}

#[test]
fn reads_see_writes_and_stop_at_the_end_of_the_file() {
    on_each_backend(|disk, directory| {
        let path = directory.join("f");
        let file = disk.open(&path, OpenMode::CREATE).unwrap();
        assert_eq!(file.path(), path);
        write_full(&*file, 0, b"hello", false).unwrap();
        write_full(&*file, 10, b"world", true).unwrap();
        assert_eq!(file.size().unwrap(), 15);
        let mut buffer = [9; 20];
        assert_eq!(read_full(&*file, 0, &mut buffer).unwrap(), 15, "{}", disk.name());
        assert_eq!(&buffer[..15], b"hello\0\0\0\0\0world");
        assert_eq!(buffer[15..], [9; 5], "the read modified the buffer beyond the end of the file");
        assert_eq!(file.read_at(15, &mut buffer).unwrap(), 0);
        assert_eq!(file.read_at(1 << 40, &mut buffer).unwrap(), 0);
        assert_eq!(read_whole(disk, &path, 15).unwrap().len(), 15);
        assert_eq!(read_whole(disk, &path, 14).unwrap_err().kind(), ErrorKind::InvalidData);
        file.sync_data().unwrap();
        disk.sync_directory(&parent(&path)).unwrap();
    });
}

#[test]
fn set_size_truncates_and_zero_extends() {
    on_each_backend(|disk, directory| {
        let path = directory.join("f");
        let file = disk.open(&path, OpenMode::CREATE).unwrap();
        write_full(&*file, 0, &[7; 100], false).unwrap();
        file.set_size(50).unwrap();
        assert_eq!(file.size().unwrap(), 50);
        file.set_size(200).unwrap();
        let bytes = read_whole(disk, &path, 200).unwrap();
        assert_eq!(bytes[..50], [7; 50]);
        assert_eq!(bytes[50..], [0; 150], "{}: truncated bytes reappeared", disk.name());
    });
}

#[test]
fn open_respects_its_mode() {
    on_each_backend(|disk, directory| {
        let path = directory.join("f");
        assert_eq!(disk.open(&path, OpenMode::READ).unwrap_err().kind(), ErrorKind::NotFound);
        let file = disk.open(&path, OpenMode::CREATE).unwrap();
        write_full(&*file, 0, b"x", false).unwrap();
        let error = disk.open(&path, OpenMode::CREATE).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AlreadyExists);
        assert_eq!(
            disk.open(&path, UPDATE_MODE).unwrap().size().unwrap(),
            1,
            "opening truncated the file"
        );
        let reader = disk.open(&path, OpenMode::READ).unwrap();
        assert_eq!(reader.write_at(0, b"y", false).unwrap_err().raw_os_error(), Some(libc::EBADF));
        let missing_parent = disk.open(&directory.join("no/f"), UPDATE_MODE).unwrap_err();
        assert_eq!(missing_parent.kind(), ErrorKind::NotFound);
    });
}

#[test]
fn directory_reflects_creates_renames_and_unlinks() {
    on_each_backend(|disk, directory| {
        disk.create_directory(&directory.join("a/b/c")).unwrap();
        disk.create_directory(&directory.join("a/b/c")).unwrap();
        let subdirectory = directory.join("a/b");
        for name in ["2", "1", "3"] {
            let file = disk.open(&subdirectory.join(name), OpenMode::CREATE).unwrap();
            write_full(&*file, 0, name.as_bytes(), false).unwrap();
        }
        assert_eq!(disk.list(&subdirectory).unwrap(), ["1", "2", "3", "c"]);
        let replaced = disk.open(&subdirectory.join("1"), OpenMode::READ).unwrap();
        disk.rename(&subdirectory.join("2"), &subdirectory.join("1")).unwrap();
        disk.remove(&subdirectory.join("3")).unwrap();
        assert_eq!(disk.list(&subdirectory).unwrap(), ["1", "c"]);
        assert_eq!(read_whole(disk, &subdirectory.join("1"), 9).unwrap(), b"2");
        let mut old_contents = [0];
        assert_eq!(
            replaced.read_at(0, &mut old_contents).unwrap(),
            1,
            "an open file must stay readable after it is replaced"
        );
        assert_eq!(&old_contents, b"1");
        let missing = subdirectory.join("3");
        assert_eq!(disk.remove(&missing).unwrap_err().kind(), ErrorKind::NotFound);
        let missing_source = disk.rename(&missing, &subdirectory.join("4")).unwrap_err();
        assert_eq!(missing_source.kind(), ErrorKind::NotFound);
        assert_eq!(disk.list(&subdirectory.join("d")).unwrap_err().kind(), ErrorKind::NotFound);
        assert!(disk.create_directory(&subdirectory.join("1")).is_err(), "a file has that name");
        assert!(disk.create_directory(&subdirectory.join("1/x")).is_err(), "the parent is a file");
        disk.sync_directory(&subdirectory).unwrap();
        assert!(disk.sync_directory(&subdirectory.join("d")).is_err());
        assert!(disk.free_bytes(directory).unwrap() > 0);
    });
}

#[test]
fn lock_is_exclusive_until_dropped() {
    on_each_backend(|disk, directory| {
        let path = directory.join("LOCK");
        let lock = disk.lock(&path).unwrap();
        assert_eq!(disk.lock(&path).unwrap_err().kind(), ErrorKind::WouldBlock);
        drop(lock);
        drop(disk.lock(&path).unwrap());
    });
}

#[test]
fn lock_is_released_immediately_during_a_concurrent_fork() {
    on_each_backend(|disk, directory| {
        let path = directory.join("LOCK");
        std::thread::scope(|scope| {
            // `Command` may fork. Until the child calls exec, it shares every open file.
            let children = scope.spawn(|| {
                for _ in 0..20 {
                    assert!(std::process::Command::new("true").status().unwrap().success());
                }
            });
            while !children.is_finished() {
                drop(disk.lock(&path).unwrap());
            }
        });
    });
}

#[test]
fn direct_io_requires_alignment_and_reads_an_unaligned_tail() {
    on_each_backend(|disk, directory| {
        let path = directory.join("f");
        let file = disk.open(&path, OpenMode::CREATE_DIRECT).unwrap();
        if !file.direct() {
            return eprintln!(
                "{}: skipped, because this file system has no direct I/O",
                disk.name()
            );
        }
        write_full(&*file, 0, &AlignedBuffer::copy_of(&[5; 3 * IO_ALIGN]), false).unwrap();
        write_full(&*file, 0, &AlignedBuffer::copy_of(&[6; IO_ALIGN]), true).unwrap();
        assert_eq!(file.write_at(1, &[0; 100], false).unwrap_err().raw_os_error(), Some(22));
        file.set_size(2 * IO_ALIGN as u64 + 10).unwrap();
        let reader = disk.open(&path, OpenMode::READ_DIRECT).unwrap();
        assert!(reader.direct());
        let unit = reader.read_unit();
        assert!(unit.is_power_of_two() && unit <= IO_ALIGN, "{}: {unit}", disk.name());
        let mut unit_buffer = AlignedBuffer::zeroed(unit);
        assert_eq!(reader.read_at(unit as u64, &mut unit_buffer).unwrap(), unit);
        let mut buffer = AlignedBuffer::zeroed(4 * IO_ALIGN);
        let count = read_full(&*reader, 0, &mut buffer).unwrap();
        assert_eq!(count, 2 * IO_ALIGN + 10, "{}", disk.name());
        assert_eq!((buffer[0], buffer[IO_ALIGN], buffer[count - 1]), (6, 5, 5));
    });
}

#[test]
fn shared_mapping_is_coherent_with_its_file() {
    on_each_backend(|disk, directory| {
        let path = directory.join("map");
        let file = disk.open(&path, OpenMode::CREATE).unwrap();
        write_full(&*file, 0, b"old", false).unwrap();
        let map = disk.map_shared(&path, 10_000).unwrap();
        assert_eq!(map.length(), 10_000);
        assert_eq!(map.pointer() as usize % IO_ALIGN, 0);
        assert_eq!(file.size().unwrap(), 10_000);
        // SAFETY: The offset is within the mapping, and no other thread accesses it.
        unsafe { map.pointer().add(9_999).write(3) };
        write_full(&*file, 5, b"!", false).unwrap();
        // SAFETY: The offset is within the mapping, and no other thread accesses it.
        assert_eq!(unsafe { map.pointer().add(5).read() }, b'!', "{}", disk.name());
        let bytes = read_whole(disk, &path, 10_000).unwrap();
        assert_eq!(&bytes[..7], b"old\0\0!\0");
        assert_eq!(bytes[9_999], 3);
        drop(map);
        let remapped = disk.map_shared(&path, 10_000).unwrap();
        // SAFETY: The offset is within the mapping, and no other thread accesses it.
        assert_eq!(unsafe { remapped.pointer().add(9_999).read() }, 3);
    });
}

#[test]
fn queue_completes_each_request_once_with_its_buffer() {
    on_each_backend(|disk, directory| {
        for mode in [OpenMode::CREATE, OpenMode::CREATE_DIRECT] {
            let path = directory.join(if mode.direct { "direct" } else { "buffered" });
            let file = disk.open(&path, mode).unwrap();
            // Use depths below, equal to and above the number of requests. An io_uring queue has at
            // most 256 entries.
            for depth in [1, 7, 300, 1000] {
                let mut queue = disk.queue(depth);
                assert!(queue.wait().is_none());
                check_round_trip(disk, &file, &mut *queue);
                check_round_trip(disk, &file, &mut *queue);
            }
        }
    });
}

fn check_round_trip(disk: &dyn Disk, file: &Arc<dyn File>, queue: &mut dyn Queue) {
    const COUNT: u64 = 300;
    for operation in [Operation::Write, Operation::Read] {
        let mut addresses = vec![0; COUNT as usize];
        for token in 0..COUNT {
            let fill = if operation == Operation::Write { token as u8 } else { 0xee };
            let request = request(file, token, operation, &[fill; IO_ALIGN]);
            addresses[token as usize] = request.buffer.as_ptr() as usize;
            queue.push(request);
            if token == COUNT / 2 {
                queue.submit();
            }
        }
        assert_eq!(queue.in_flight(), COUNT as usize);
        let mut completed = BTreeSet::new();
        while let Some(completion) = queue.wait() {
            let token = completion.token;
            assert_eq!(completion.result.unwrap(), IO_ALIGN, "{}", disk.name());
            assert_eq!(completion.buffer.as_ptr() as usize, addresses[token as usize]);
            assert!(completion.buffer.iter().all(|byte| *byte == token as u8));
            assert!(completed.insert(token), "request {token} completed twice");
        }
        assert_eq!(completed.len(), COUNT as usize);
        assert_eq!(queue.in_flight(), 0);
    }
}

#[test]
fn queued_reads_are_short_only_at_eof_and_errors_are_per_request() {
    on_each_backend(|disk, directory| {
        let file = disk.open(&directory.join("f"), OpenMode::CREATE).unwrap();
        write_full(&*file, 0, &[1; 3 * IO_ALIGN + 77], false).unwrap();
        let reader = disk.open(&directory.join("f"), OpenMode::READ).unwrap();
        let mut queue = disk.queue(16);
        (0..6).for_each(|token| {
            queue.push(request(&file, token, Operation::Read, &[9; IO_ALIGN]));
        });
        queue.push(request(&reader, 6, Operation::Write, &[2; IO_ALIGN]));
        queue.push(request(&file, 7, Operation::Read, &[]));
        let mut counts = [usize::MAX; 8];
        while let Some(completion) = queue.wait() {
            match completion.result {
                Ok(count) => counts[completion.token as usize] = count,
                Err(error) => {
                    assert_eq!(completion.token, 6, "{}: {error}", disk.name());
                    assert_eq!(error.raw_os_error(), Some(libc::EBADF));
                }
            }
        }
        assert_eq!(counts, [IO_ALIGN, IO_ALIGN, IO_ALIGN, 77, 0, 0, usize::MAX, 0]);
    });
}

#[test]
fn large_requests_complete_in_full() {
    on_each_backend(|disk, directory| {
        let file = disk.open(&directory.join("f"), OpenMode::CREATE_DIRECT).unwrap();
        let bytes: Vec<u8> = (0..4 << 20).map(|index: u32| (index / 777) as u8).collect();
        let mut queue = disk.queue(4);
        for part in 0..4usize {
            let (start, end) = (part << 20, (part + 1) << 20);
            let buffer = AlignedBuffer::copy_of(&bytes[start..end]);
            let (operation, offset) = (Operation::Write, start as u64);
            queue.push(Request { token: 0, file: file.clone(), operation, offset, buffer });
        }
        while let Some(completion) = queue.wait() {
            assert_eq!(completion.result.unwrap(), 1 << 20);
        }
        queue.push(request(&file, 0, Operation::Read, &bytes[..1]));
        let mut whole_file_read = request(&file, 0, Operation::Read, &[]);
        whole_file_read.buffer = AlignedBuffer::zeroed(4 << 20);
        queue.push(whole_file_read);
        let mut read_bytes = Vec::new();
        while let Some(completion) = queue.wait() {
            if completion.buffer.len() > 1 {
                read_bytes = completion.buffer.to_vec();
            }
        }
        assert!(read_bytes == bytes, "{}", disk.name());
    });
}

#[test]
fn dropping_a_queue_waits_for_pending_requests() {
    on_each_backend(|disk, directory| {
        let path = directory.join("f");
        let file = disk.open(&path, OpenMode::CREATE_DIRECT).unwrap();
        for submit in [true, false] {
            let mut queue = disk.queue(64);
            for token in 0..40 {
                let bytes = [u8::from(submit) + 1; IO_ALIGN];
                queue.push(request(&file, token, Operation::Write, &bytes));
            }
            if submit {
                queue.submit();
            }
            drop(queue);
            let bytes = read_whole(disk, &path, 1 << 20).unwrap();
            assert!(bytes == vec![u8::from(submit) + 1; 40 * IO_ALIGN], "{}", disk.name());
        }
    });
}

#[test]
fn queue_releases_the_file_before_returning_a_completion() {
    on_each_backend(|disk, directory| {
        let file = disk.open(&directory.join("f"), OpenMode::CREATE_DIRECT).unwrap();
        let mut queue = disk.queue(8);
        (0..20).for_each(|token| {
            queue.push(request(&file, token, Operation::Write, &[1; IO_ALIGN]));
        });
        while queue.wait().is_some() {}
        assert_eq!(Arc::strong_count(&file), 1, "{}", disk.name());
    });
}

#[test]
fn threads_write_to_one_file_concurrently() {
    on_each_backend(|disk, directory| {
        let file = disk.open(&directory.join("f"), OpenMode::CREATE).unwrap();
        std::thread::scope(|scope| {
            for thread in 0..4u64 {
                let file = file.clone();
                scope.spawn(move || {
                    let mut queue = disk.queue(8);
                    for round in 0..16 {
                        let token = round * 4 + thread;
                        let bytes = [token as u8; IO_ALIGN];
                        queue.push(request(&file, token, Operation::Write, &bytes));
                    }
                    while let Some(completion) = queue.wait() {
                        assert_eq!(completion.result.unwrap(), IO_ALIGN);
                    }
                });
            }
        });
        let bytes = read_whole(disk, &directory.join("f"), 1 << 20).unwrap();
        for (token, page) in bytes.chunks(IO_ALIGN).enumerate() {
            assert!(page.iter().all(|byte| *byte == token as u8), "{}", disk.name());
        }
    });
}

/// Returns the first byte of each page of a file. Reads from the inner disk to bypass faults.
fn first_page_bytes(disk: &FaultDisk, path: &Path) -> Vec<u8> {
    let bytes = read_whole(&**disk.inner(), path, 1 << 20).unwrap();
    bytes.chunks(IO_ALIGN).map(|page| page[0]).collect()
}

#[test]
fn each_injected_fault_affects_one_queued_request() {
    const COUNT: u64 = 64;
    on_each_base_backend(|inner, directory| {
        for mode in [OpenMode::CREATE, OpenMode::CREATE_DIRECT] {
            let path = directory.join(format!("{}", mode.direct));
            let disk = FaultDisk::new(inner.clone(), 5);
            let file = disk.open(&path, mode).unwrap();
            assert!(
                file.descriptor().is_none(),
                "a descriptor would let io_uring bypass the faults"
            );
            let mut queue = disk.queue(16);
            let inject_faults = |first_io: u64| {
                // The last argument of `fail_at` is `once`: if false, the fault repeats.
                disk.fail_at(first_io + 10, libc::ENOSPC, true);
                disk.fail_at(first_io + 20, Fault::Short, true);
                disk.fail_at(first_io + 30, Fault::Flip, true);
                disk.fail_at(first_io + 40, libc::ECANCELED, true);
                disk.fail_at(first_io + 50, libc::EINTR, true);
            };
            for operation in [Operation::Write, Operation::Read] {
                inject_faults(disk.io_count());
                for token in 0..COUNT {
                    queue.push(request(
                        &file,
                        token,
                        operation,
                        &[token as u8; 2 * IO_ALIGN][..IO_ALIGN],
                    ));
                }
                let mut completed = BTreeSet::new();
                while let Some(completion) = queue.wait() {
                    let token = completion.token;
                    assert!(completed.insert(token), "request {token} completed twice");
                    let code = completion.result.as_ref().err().and_then(|e| e.raw_os_error());
                    let expected = match token {
                        10 => Some(libc::ENOSPC),
                        40 => Some(libc::ECANCELED),
                        _ => None,
                    };
                    assert_eq!(code, expected, "{} {operation:?} {token}", inner.name());
                    let flipped_bits =
                        completion.buffer.iter().map(|b| (b ^ token as u8).count_ones());
                    // The read returns the bit that the write flipped and flips one more. The two
                    // flips may cancel out.
                    let expected_flips = u32::from(token == 30 && operation == Operation::Read) * 2;
                    let flipped_bits = flipped_bits.sum::<u32>();
                    assert!(
                        flipped_bits == expected_flips
                            || (flipped_bits == 0 && expected_flips == 2),
                        "request {token}: {flipped_bits} flipped bits"
                    );
                }
                assert_eq!(completed.len() as u64, COUNT);
            }
            let written = first_page_bytes(&disk, &path);
            for (page, byte) in written.iter().enumerate().filter(|(page, _)| page % 10 != 0) {
                assert_eq!(*byte, page as u8);
            }
            assert_eq!((written[10], written[20], written[40]), (0, 20, 0));
            let fault_counts = disk.fault_counts();
            // A direct transfer of a single alignment unit cannot be shortened.
            let reads = 5 - u64::from(file.read_unit() == IO_ALIGN);
            let writes = 5 - u64::from(file.direct());
            let counts = (fault_counts.of_call(Call::Read), fault_counts.of_call(Call::Write));
            assert_eq!(
                (counts, fault_counts.total()),
                ((reads, writes), reads + writes),
                "{fault_counts}"
            );
            assert_eq!(fault_counts.of_kind(FaultKind::Flip), 2);
        }
    });
}

#[test]
fn injected_faults_affect_matching_blocking_calls() {
    on_each_base_backend(|inner, directory| {
        let path = directory.join("f");
        let disk = FaultDisk::new(inner.clone(), 5);
        let file = disk.open(&path, OpenMode::CREATE_DIRECT).unwrap();
        let bytes = AlignedBuffer::copy_of(&[1; 4 * IO_ALIGN]);
        disk.fail_matching(|call, _| call == Call::WriteDurable, Fault::Short, true);
        assert_eq!(file.write_at(0, &bytes, true).unwrap(), 2 * IO_ALIGN);
        disk.fail_matching(|call, _| call == Call::WriteDurable, Fault::Short, true);
        write_full(&*file, 0, &bytes, true).unwrap();
        disk.fail_matching(|call, _| call == Call::Sync, libc::EIO, true);
        assert_eq!(file.sync_data().unwrap_err().raw_os_error(), Some(libc::EIO));
        let mut buffer = AlignedBuffer::zeroed(4 * IO_ALIGN);
        disk.fail_matching(|call, _| call == Call::Read, Fault::Short, false);
        // Each retry is halved again, down to one alignment unit, which cannot be shortened.
        assert_eq!(read_full(&*file, 0, &mut buffer).unwrap(), 4 * IO_ALIGN, "{}", inner.name());
        assert!(buffer.iter().all(|byte| *byte == 1));
        let halvings = (4 * IO_ALIGN / file.read_unit()).ilog2();
        assert_eq!(disk.fault_counts().of_call(Call::Read), u64::from(halvings));
        disk.clear_faults();
        disk.fail_matching(|_, path| path.ends_with("g"), libc::EROFS, false);
        let error = disk.open(&directory.join("g"), OpenMode::CREATE).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EROFS));
        assert_eq!(disk.list(directory).unwrap(), ["f"], "the failed open created a file");
    });
}
