//! Tests specific to the `uring` backend. The `io_conformance` tests cover behaviour common to all
//! backends. Where io_uring is unavailable, these tests print a notice and pass.

use super::*;
use crate::io::{AlignedBuffer, Operation, Request};

fn disk() -> Option<UringDisk> {
    UringDisk::probe().map_err(|error| eprintln!("skipped: io_uring is unavailable: {error}")).ok()
}

fn read(file: &Arc<dyn File>, token: u64) -> Request {
    let buffer = AlignedBuffer::zeroed(4096);
    let (operation, offset) = (Operation::Read, token * 4096);
    Request { token, file: file.clone(), operation, offset, buffer }
}

/// Creates a direct I/O file of `pages` pages, each filled with its page number.
fn numbered_file(disk: &UringDisk, path: &Path, pages: u64) -> Arc<dyn File> {
    let file = disk.open(path, OpenMode::CREATE_DIRECT).unwrap();
    let mut queue = disk.queue(16);
    for token in 0..pages {
        let buffer = AlignedBuffer::copy_of(&[token as u8; 4096]);
        let (operation, offset) = (Operation::Write, token * 4096);
        queue.push(Request { token, file: file.clone(), operation, offset, buffer });
    }
    while let Some(completion) = queue.wait() {
        assert_eq!(completion.result.unwrap(), 4096);
    }
    file
}

#[test]
fn rings_serve_successive_and_concurrent_queues() {
    let Some(disk) = disk() else { return };
    let directory = tempfile::tempdir().unwrap();
    let file = numbered_file(&disk, &directory.path().join("f"), 64);
    for round in 0..20 {
        let mut queues: Vec<_> = (1..6).map(|depth| disk.queue(depth * 16)).collect();
        for queue in &mut queues {
            (0..64).for_each(|token| queue.push(read(&file, (token + round) % 64)));
            queue.submit();
        }
        // Drop the first queue with requests in flight. The others must still return correct data.
        drop(queues.remove(0));
        for queue in &mut queues {
            let mut count = 0;
            while let Some(completion) = queue.wait() {
                assert_eq!(completion.result.unwrap(), 4096);
                assert!(completion.buffer.iter().all(|byte| *byte == completion.token as u8));
                count += 1;
            }
            assert_eq!(count, 64);
        }
    }
}

#[test]
fn failed_ring_fails_its_requests_and_queue_falls_back_to_blocking() {
    let Some(disk) = disk() else { return };
    let directory = tempfile::tempdir().unwrap();
    let file = numbered_file(&disk, &directory.path().join("f"), 8);
    let mut queue = UringQueue::new(Ring::take(8).unwrap(), 8);
    (0..4).for_each(|token| queue.push(read(&file, token)));
    queue.submit();
    queue.fail_for_test(&io::Error::from_raw_os_error(libc::ENXIO));
    (4..8).for_each(|token| queue.push(read(&file, token)));
    let mut succeeded = 0;
    while let Some(completion) = queue.wait() {
        assert_eq!(completion.buffer.len(), 4096);
        match completion.result {
            Ok(4096) => succeeded += 1,
            Ok(count) => panic!("unexpected short read of {count} bytes"),
            Err(error) => assert_eq!(error.raw_os_error(), Some(libc::ENXIO)),
        }
    }
    assert!(succeeded >= 4);
    assert_eq!(queue.in_flight(), 0);
}

#[test]
fn buffered_and_direct_reads_return_the_unaligned_tail() {
    let Some(disk) = disk() else { return };
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("f");
    let file = numbered_file(&disk, &path, 4);
    file.set_size(4096 * 3 + 100).unwrap();
    for mode in [OpenMode::READ, OpenMode::READ_DIRECT] {
        let file = disk.open(&path, mode).unwrap();
        let mut queue = disk.queue(8);
        (0..5).for_each(|token| queue.push(read(&file, token)));
        let mut counts = [0; 5];
        while let Some(completion) = queue.wait() {
            counts[completion.token as usize] = completion.result.unwrap();
        }
        assert_eq!(counts, [4096, 4096, 4096, 100, 0]);
    }
}
