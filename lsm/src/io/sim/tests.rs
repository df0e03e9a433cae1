//! Tests each guarantee of the simulated disk. They also check that it really loses unsynced data,
//! because crash tests on a disk that loses nothing would prove nothing.

use super::*;
use crate::io::{AlignedBuffer, Operation, Request as QueueRequest, read_whole, write_full};
use std::collections::BTreeSet;

const SEEDS: u64 = 300;

fn write(disk: &SimDisk, path: &str, bytes: &[u8]) -> Arc<dyn File> {
    let mode = OpenMode { write: true, create: true, ..OpenMode::READ };
    let file = disk.open(Path::new(path), mode).unwrap();
    write_full(&*file, 0, bytes, false).unwrap();
    file
}

fn read(disk: &SimDisk, path: &str) -> Option<Vec<u8>> {
    read_whole(disk, Path::new(path), 1 << 30).ok()
}

fn images(disk: &SimDisk) -> impl Iterator<Item = (LossModel, SimDisk)> + '_ {
    let seeds = LossModel::ALL.into_iter().flat_map(|model| (0..SEEDS).map(move |s| (model, s)));
    seeds.map(|(model, seed)| (model, disk.after_power_cut(seed, model)))
}

fn durable_file(disk: &SimDisk, path: &str, bytes: &[u8]) -> Arc<dyn File> {
    let file = write(disk, path, bytes);
    file.sync_data().unwrap();
    disk.sync_directory(Path::new("/")).unwrap();
    file
}

fn disk_with(path: &str, bytes: &[u8]) -> (SimDisk, Arc<dyn File>) {
    let disk = SimDisk::new(1);
    (disk.clone(), durable_file(&disk, path, bytes))
}

/// Returns the distinct contents of `path` across all loss models and seeds. `None` means that the
/// file is missing.
fn possible_contents(disk: &SimDisk, path: &str) -> BTreeSet<Option<Vec<u8>>> {
    images(disk).map(|(_, image)| read(&image, path)).collect()
}

#[test]
fn synced_data_and_name_survive_every_power_cut() {
    let (disk, file) = disk_with("/f", b"synced");
    write_full(&*file, 6, b" pending", false).unwrap();
    for (model, image) in images(&disk) {
        let bytes = read(&image, "/f").unwrap();
        assert!(bytes.starts_with(b"synced"), "{model:?} lost synced bytes: {bytes:?}");
    }
}

#[test]
fn unsynced_name_can_be_lost_even_if_data_is_synced() {
    let disk = SimDisk::new(1);
    write(&disk, "/f", b"data").sync_data().unwrap();
    let observed = possible_contents(&disk, "/f");
    assert_eq!(observed, BTreeSet::from([None, Some(b"data".to_vec())]));
}

#[test]
fn unsynced_data_can_be_missing_zeroed_or_intact() {
    let disk = SimDisk::new(1);
    write(&disk, "/f", b"data");
    disk.sync_directory(Path::new("/")).unwrap();
    let observed = possible_contents(&disk, "/f");
    let expected = [b"".to_vec(), vec![0; 4], b"data".to_vec()].map(Some);
    assert_eq!(observed, BTreeSet::from(expected));
}

#[test]
fn renames_and_unlinks_are_lost_independently() {
    let (disk, _) = disk_with("/old", b"old");
    durable_file(&disk, "/tmp", b"new");
    durable_file(&disk, "/x", b"x");
    disk.rename(Path::new("/tmp"), Path::new("/old")).unwrap();
    disk.remove(Path::new("/x")).unwrap();
    let mut observed = BTreeSet::new();
    for (_, image) in images(&disk) {
        let (old, tmp) = (read(&image, "/old").unwrap(), read(&image, "/tmp"));
        match &old[..] {
            b"old" => assert_eq!(tmp.unwrap(), b"new"),
            b"new" => assert!(tmp.is_none(), "a rename is atomic"),
            other => panic!("{other:?}"),
        }
        observed.insert((old, read(&image, "/x").is_some()));
    }
    assert_eq!(observed.len(), 4, "{observed:?}");
    disk.sync_directory(Path::new("/")).unwrap();
    assert_eq!(possible_contents(&disk, "/old"), BTreeSet::from([Some(b"new".to_vec())]));
    assert_eq!(possible_contents(&disk, "/x"), BTreeSet::from([None]));
}

#[test]
fn durable_write_syncs_only_its_own_bytes() {
    let (disk, file) = disk_with("/f", &[b'a'; 8]);
    write_full(&*file, 0, b"bb", false).unwrap();
    write_full(&*file, 4, b"cc", true).unwrap();
    write_full(&*file, 10, b"dd", true).unwrap();
    let observed = possible_contents(&disk, "/f");
    let expected = [b"aaaaccaa\0\0dd".to_vec(), b"bbaaccaa\0\0dd".to_vec()].map(Some);
    assert_eq!(observed, BTreeSet::from(expected));
}

#[test]
fn a_durable_write_is_not_undone_by_an_older_pending_one() {
    let (disk, file) = disk_with("/f", b"aaaa");
    write_full(&*file, 0, b"bbbb", false).unwrap();
    file.set_size(0).unwrap();
    write_full(&*file, 0, b"cc", true).unwrap();
    for (model, image) in images(&disk) {
        let bytes = read(&image, "/f").unwrap();
        assert_eq!(bytes, b"cc", "{model:?}: the size is durable too");
    }
}

#[test]
fn writes_tear_at_sectors_and_show_old_bytes_or_zeros() {
    for (model, sector) in [(LossModel::Tear512, 512), (LossModel::Tear4096, 4096)] {
        let (disk, file) = disk_with("/f", &[1; 8192]);
        write_full(&*file, 0, &[2; 16384], false).unwrap();
        let (mut torn, mut holes, mut mixed_pairs, mut partial) = (0, 0, 0, 0);
        for seed in 0..SEEDS {
            let bytes = read(&disk.after_power_cut(seed, model), "/f").unwrap();
            assert!(bytes.len() >= 8192 && bytes.len() <= 16384);
            assert_eq!(bytes.len() % sector, 0, "the size must end at a sector boundary");
            partial += u32::from(![8192, 16384].contains(&bytes.len()));
            let sectors: Vec<u8> = bytes
                .chunks(sector)
                .map(|sector| {
                    assert!(sector.iter().all(|byte| *byte == sector[0]), "a sector is torn");
                    sector[0]
                })
                .collect();
            let overwritten = &sectors[..8192 / sector];
            assert!(overwritten.iter().all(|byte| *byte == 1 || *byte == 2));
            mixed_pairs += u32::from(sectors.chunks(2).any(|pair| pair[0] != pair[pair.len() - 1]));
            torn += u32::from(overwritten.contains(&1) && overwritten.contains(&2));
            holes += u32::from(sectors[8192 / sector..].contains(&0));
        }
        assert!(
            torn > 20 && holes > 20,
            "{model:?}: too few torn writes ({torn}) or holes ({holes})"
        );
        assert!(partial > 20, "{model:?}: too few images with a partially extended size");
        assert!(mixed_pairs > 20, "{model:?}: too few images in which adjacent sectors differ");
    }
}

#[test]
fn later_writes_can_survive_without_earlier_ones_except_in_a_prefix() {
    let (disk, file) = disk_with("/f", &[0; 2]);
    write_full(&*file, 0, b"1", false).unwrap();
    write_full(&*file, 1, b"2", false).unwrap();
    let observed = |model| -> BTreeSet<Vec<u8>> {
        (0..SEEDS).map(|s| read(&disk.after_power_cut(s, model), "/f").unwrap()).collect()
    };
    assert_eq!(observed(LossModel::AnySubset).len(), 4);
    assert_eq!(
        observed(LossModel::KeepPrefix),
        BTreeSet::from([b"\0\0".to_vec(), b"1\0".to_vec(), b"12".to_vec()])
    );
    assert_eq!(observed(LossModel::DropAll), BTreeSet::from([b"\0\0".to_vec()]));
}

#[test]
fn process_kill_keeps_data_but_does_not_sync_it() {
    let disk = SimDisk::new(1);
    write(&disk, "/f", b"data");
    let map = disk.map_shared(Path::new("/m"), 4096).unwrap();
    let lock = disk.lock(Path::new("/LOCK")).unwrap();
    // SAFETY: the offset is within the mapping.
    unsafe { *map.pointer().add(7) = 7 };
    let restarted = disk.after_kill();
    // SAFETY: the offset is within the mapping. The next process has its own copy of the memory.
    unsafe { *map.pointer().add(7) = 9 };
    assert_eq!(read(&restarted, "/f").unwrap(), b"data");
    assert_eq!(read(&restarted, "/m").unwrap()[7], 7);
    assert!(disk.lock(Path::new("/LOCK")).is_err());
    drop(restarted.lock(Path::new("/LOCK")).unwrap());
    drop(lock);
    assert!(possible_contents(&restarted, "/f").contains(&None));
}

#[test]
fn mapped_page_shows_new_old_or_durable_bytes_after_power_cut() {
    let disk = SimDisk::new(1);
    let path = Path::new("/m");
    let map = disk.map_shared(path, 8192).unwrap();
    let file = disk.open(path, OpenMode { write: true, ..OpenMode::READ }).unwrap();
    let store = |byte: u8| {
        for page in [0, 4096] {
            // SAFETY: the offset is within the mapping, and no other thread accesses it.
            unsafe { *map.pointer().add(page) = byte };
        }
    };
    store(1);
    file.sync_data().unwrap();
    disk.sync_directory(Path::new("/")).unwrap();
    store(2);
    for _ in 0..2000 {
        file.size().unwrap();
    }
    store(3);
    assert_eq!(read(&disk, "/m").unwrap()[4096], 3, "a read must see stores into the mapping");
    let mut observed = BTreeSet::new();
    for (_, image) in images(&disk) {
        let bytes = read(&image, "/m").unwrap();
        observed.insert((bytes[0], bytes[4096]));
    }
    let expected: BTreeSet<(u8, u8)> = (1..=3).flat_map(|a| (1..=3).map(move |b| (a, b))).collect();
    assert_eq!(observed, expected);
    file.sync_data().unwrap();
    assert!(images(&disk).all(|(_, image)| read(&image, "/m").unwrap()[0] == 3));
    write_full(&*file, 0, &[4], true).unwrap();
    // SAFETY: the pointer is within the mapping.
    assert_eq!(unsafe { *map.pointer() }, 4, "the mapping must reflect a write to the file");
    assert!(images(&disk).all(|(_, image)| read(&image, "/m").unwrap()[0] == 4));
}

#[test]
fn power_cut_occurs_at_the_scheduled_call() {
    let run = |cut_index: u64| {
        let disk = SimDisk::new(5);
        disk.cut_power_at(cut_index);
        let result = (|| -> io::Result<()> {
            let file = disk.open(Path::new("/f"), OpenMode::CREATE)?;
            file.write_at(0, b"one", false)?;
            file.sync_data()?;
            disk.sync_directory(Path::new("/"))?;
            file.write_at(0, b"two", false)?;
            file.sync_data()
        })();
        (disk, result)
    };
    for cut_index in 0..6 {
        let (disk, result) = run(cut_index);
        assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EIO));
        assert!(disk.power_is_cut());
        assert_eq!(disk.io_count(), cut_index + 1);
        assert!(disk.list(Path::new("/")).is_err(), "all calls must fail after the power cut");
        let observed = possible_contents(&disk, "/f");
        let is_possible = |bytes: &[u8]| observed.contains(&Some(bytes.to_vec()));
        match cut_index {
            0..=3 => assert!(!is_possible(b"two") && observed.contains(&None)),
            4..=5 => assert!(is_possible(b"one") && !observed.contains(&None)),
            _ => unreachable!(),
        }
    }
    assert!(run(6).1.is_ok());
}

#[test]
fn calls_after_power_cut_have_no_effect() {
    let disk = SimDisk::new(5);
    let file = durable_file(&disk, "/f", &[1; 4096]);
    disk.cut_power_at(disk.io_count());
    file.sync_data().unwrap_err();
    for round in 0..50 {
        file.write_at(0, &[2; 4096], round % 2 == 0).unwrap_err();
        file.set_size(0).unwrap_err();
        disk.open(&Path::new("/").join(round.to_string()), OpenMode::CREATE).unwrap_err();
        disk.remove(Path::new("/f")).unwrap_err();
    }
    let image = disk.after_kill();
    assert_eq!(image.list(Path::new("/")).unwrap(), ["f"]);
    assert_eq!(read(&image, "/f").unwrap(), [1; 4096]);
}

#[test]
fn syncing_one_directory_does_not_cover_another() {
    let disk = SimDisk::new(1);
    disk.create_directory(Path::new("/a")).unwrap();
    disk.create_directory(Path::new("/b")).unwrap();
    write(&disk, "/a/f", b"a").sync_data().unwrap();
    write(&disk, "/b/f", b"b").sync_data().unwrap();
    disk.sync_directory(Path::new("/a")).unwrap();
    assert_eq!(possible_contents(&disk, "/a/f"), BTreeSet::from([Some(b"a".to_vec())]));
    assert!(possible_contents(&disk, "/b/f").contains(&None));
    assert!(images(&disk).all(|(_, image)| image.list(Path::new("/b")).is_ok()));
}

#[test]
fn later_sync_does_not_cover_data_of_failed_sync() {
    let (disk, file) = disk_with("/f", b"old");
    write_full(&*file, 0, b"new", false).unwrap();
    disk.fail_matching(|call, _| call == Call::Sync, libc::EIO, true);
    assert!(file.sync_data().is_err());
    file.sync_data().unwrap();
    assert_eq!(disk.fault_count(), 1);
    assert!(possible_contents(&disk, "/f").contains(&Some(b"old".to_vec())));
    write_full(&*file, 0, b"NEW", false).unwrap();
    file.sync_data().unwrap();
    assert_eq!(possible_contents(&disk, "/f"), BTreeSet::from([Some(b"NEW".to_vec())]));
}

#[test]
fn durable_write_survives_loss_of_earlier_size_change() {
    let (disk, file) = disk_with("/f", b"");
    file.set_size(100).unwrap();
    write_full(&*file, 10, b"here", true).unwrap();
    let mut full_contents = vec![0; 100];
    full_contents[10..14].copy_from_slice(b"here");
    let observed = possible_contents(&disk, "/f");
    assert_eq!(observed, BTreeSet::from([Some(full_contents[..14].to_vec()), Some(full_contents)]));
}

#[test]
fn lost_rename_restores_both_closed_files() {
    let disk = SimDisk::new(1);
    let old = durable_file(&disk, "/to", b"old");
    write_full(&*old, 0, b"OLD", false).unwrap();
    old.sync_data().unwrap();
    drop(old);
    drop(durable_file(&disk, "/from", b"new"));
    disk.rename(Path::new("/from"), Path::new("/to")).unwrap();
    let image = disk.after_power_cut(1, LossModel::DropAll);
    assert_eq!(read(&image, "/to").unwrap(), b"OLD");
    assert_eq!(read(&image, "/from").unwrap(), b"new");
}

#[test]
fn two_renames_to_one_name_leave_any_of_three_files() {
    let disk = SimDisk::new(1);
    for (path, bytes) in [("/a", b"a"), ("/b", b"b"), ("/x", b"x")] {
        durable_file(&disk, path, bytes);
    }
    disk.rename(Path::new("/a"), Path::new("/x")).unwrap();
    disk.rename(Path::new("/b"), Path::new("/x")).unwrap();
    let observed: BTreeSet<_> = images(&disk)
        .map(|(_, image)| {
            let names = image.list(Path::new("/")).unwrap().join("");
            (names, read(&image, "/x").unwrap()[0])
        })
        .collect();
    let expected = [("abx", b'x'), ("bx", b'a'), ("ax", b'b'), ("x", b'b')];
    assert_eq!(observed, expected.map(|(names, byte)| (names.to_owned(), byte)).into());
}

#[test]
fn file_renamed_twice_has_one_name_after_power_cut() {
    let (disk, _) = disk_with("/a", b"1");
    disk.rename(Path::new("/a"), Path::new("/b")).unwrap();
    disk.rename(Path::new("/b"), Path::new("/c")).unwrap();
    let observed: BTreeSet<_> =
        images(&disk).map(|(_, image)| image.list(Path::new("/")).unwrap()).collect();
    let expected = ["a", "b", "c"].map(|name| vec![name.to_owned()]);
    assert_eq!(observed, expected.into(), "a rename is atomic");
}

#[test]
fn unlink_removes_only_its_own_file() {
    let (disk, _) = disk_with("/f", b"1");
    disk.rename(Path::new("/f"), Path::new("/g")).unwrap();
    write(&disk, "/f", b"2").sync_data().unwrap();
    disk.remove(Path::new("/f")).unwrap();
    write(&disk, "/f", b"3").sync_data().unwrap();
    let observed: BTreeSet<_> =
        images(&disk).map(|(_, image)| (read(&image, "/f"), read(&image, "/g"))).collect();
    let file = |byte: &[u8]| Some(byte.to_vec());
    let expected = [
        (file(b"1"), None),
        // The rename is lost but a create survives, so the new file replaces the old one.
        (file(b"2"), None),
        (file(b"3"), None),
        (None, file(b"1")),
        (file(b"2"), file(b"1")),
        (file(b"3"), file(b"1")),
        // As above, and the unlink also survives.
        (None, None),
    ];
    assert_eq!(observed, expected.into());
}

#[test]
fn a_sync_covers_the_data_of_a_file_whose_rename_is_lost() {
    let (disk, file) = disk_with("/a", b"old");
    disk.rename(Path::new("/a"), Path::new("/b")).unwrap();
    write_full(&*file, 0, b"new", false).unwrap();
    file.sync_data().unwrap();
    let observed: BTreeSet<_> =
        images(&disk).map(|(_, image)| (read(&image, "/a"), read(&image, "/b"))).collect();
    let new = || Some(b"new".to_vec());
    assert_eq!(observed, BTreeSet::from([(new(), None), (None, new())]));
}

#[test]
fn truncated_bytes_can_reappear_only_until_synced() {
    let (disk, file) = disk_with("/f", b"abcd");
    file.set_size(2).unwrap();
    file.set_size(4).unwrap();
    assert_eq!(read(&disk, "/f").unwrap(), b"ab\0\0");
    let observed = possible_contents(&disk, "/f");
    assert_eq!(observed, [&b"abcd"[..], b"ab", b"ab\0\0"].map(|b| Some(b.to_vec())).into());
    let file = durable_file(&disk, "/g", b"abcd");
    file.set_size(2).unwrap();
    file.sync_data().unwrap();
    file.set_size(4).unwrap();
    write_full(&*file, 3, b"!", false).unwrap();
    let observed = possible_contents(&disk, "/g");
    assert_eq!(observed, [&b"ab"[..], b"ab\0\0", b"ab\0!"].map(|b| Some(b.to_vec())).into());
}

#[test]
fn unlinked_open_file_keeps_its_data_and_space() {
    let (disk, file) = disk_with("/f", b"old!");
    disk.set_free_bytes(Some(10));
    disk.remove(Path::new("/f")).unwrap();
    write_full(&*file, 0, b"newest", false).unwrap();
    file.sync_data().unwrap();
    let free = |disk: &SimDisk| disk.free_bytes(Path::new("/")).unwrap();
    assert_eq!(free(&disk), 8, "an unlinked file uses space while it is open");
    assert_eq!(free(&disk.after_kill()), 14);
    for (model, image) in images(&disk) {
        match read(&image, "/f") {
            Some(bytes) => assert_eq!((bytes, free(&image)), (b"newest".to_vec(), 8), "{model:?}"),
            None => assert_eq!(free(&image), 14),
        }
    }
    disk.sync_directory(Path::new("/")).unwrap();
    assert_eq!(possible_contents(&disk, "/f"), BTreeSet::from([None]));
    let mut buffer = [0; 6];
    assert_eq!(file.read_at(0, &mut buffer).unwrap(), 6);
    assert_eq!(&buffer, b"newest");
    drop(file);
    assert_eq!(free(&disk), 14);
    assert_eq!(disk.state.lock().inodes.len(), 0);
}

#[test]
fn power_cut_that_restores_reused_space_keeps_the_capacity() {
    let disk = SimDisk::new(1);
    disk.set_free_bytes(Some(10));
    drop(durable_file(&disk, "/old", &[1; 8]));
    let file = durable_file(&disk, "/new", b"");
    disk.remove(Path::new("/old")).unwrap();
    write_full(&*file, 0, &[2; 6], true).unwrap();
    assert_eq!([disk.take_free_bytes_min(), disk.take_free_bytes_min()], [2, u64::MAX]);
    let image = disk.after_power_cut(1, LossModel::DropAll).after_kill();
    assert_eq!(image.free_bytes(Path::new("/")).unwrap(), 0);
    image.remove(Path::new("/old")).unwrap();
    assert_eq!(image.free_bytes(Path::new("/")).unwrap(), 4);
}

#[test]
fn files_take_whole_blocks() {
    let disk = SimDisk::new(1);
    disk.set_block_bytes(10);
    disk.set_free_bytes(Some(25));
    let free = || disk.free_bytes(Path::new("/")).unwrap();
    let file = write(&disk, "/f", b"1");
    assert_eq!(free(), 15);
    assert_eq!(file.write_at(1, &[2; 30], false).unwrap(), 19);
    file.set_size(9).unwrap();
    assert_eq!(free(), 15);
    drop(file);
    disk.remove(Path::new("/f")).unwrap();
    assert_eq!(free(), 25);
}

#[test]
fn direct_write_needs_a_sync() {
    let (disk, _) = disk_with("/f", &[1; 4096]);
    let mode = OpenMode { write: true, ..OpenMode::READ_DIRECT };
    let file = disk.open(Path::new("/f"), mode).unwrap();
    write_full(&*file, 0, &AlignedBuffer::copy_of(&[2; 4096]), false).unwrap();
    let observed = possible_contents(&disk, "/f");
    assert!(observed.contains(&Some(vec![1; 4096])) && observed.contains(&Some(vec![2; 4096])));
    assert!(observed.len() > 2, "a direct write can be torn");
    file.sync_data().unwrap();
    assert_eq!(possible_contents(&disk, "/f"), BTreeSet::from([Some(vec![2; 4096])]));
}

#[test]
fn write_interrupted_by_power_cut_can_tear_anywhere() {
    let mut observed = BTreeSet::new();
    for seed in 0..4 * SEEDS {
        let disk = SimDisk::new(seed);
        let file = durable_file(&disk, "/f", &[1; 1536]);
        disk.cut_power_at(disk.io_count());
        file.write_at(0, &[2; 1536], seed % 2 == 0).unwrap_err();
        let bytes = read(&disk.after_power_cut(seed, LossModel::Tear512), "/f").unwrap();
        observed.insert([bytes[0], bytes[512], bytes[1024]]);
    }
    assert_eq!(observed.len(), 8, "{observed:?}");
}

#[test]
fn ignored_sync_loses_data() {
    for call in [Call::Sync, Call::WriteDurable, Call::SyncDirectory] {
        let disk = SimDisk::new(1);
        disk.fail_matching(move |actual_call, _| actual_call == call, Fault::SyncIgnored, false);
        let file = durable_file(&disk, "/f", b"data");
        write_full(&*file, 4, b"!", true).unwrap();
        let full_contents = Some(b"data!".to_vec());
        assert!(images(&disk).any(|(_, image)| read(&image, "/f") != full_contents), "{call:?}");
        let counts = disk.fault_counts();
        assert!(
            counts.of_kind(FaultKind::SyncIgnored) > 0 && counts.of_call(call) == counts.total()
        );
    }
}

#[test]
fn faults_fire_where_they_are_armed_and_are_counted() {
    let disk = SimDisk::new(1);
    let file = write(&disk, "/dir.log", &[7; 100]);
    let mut buffer = [0; 100];
    disk.fail_at(disk.io_count() + 1, Fault::Short, true);
    assert_eq!(file.read_at(0, &mut buffer).unwrap(), 100);
    assert_eq!(file.read_at(0, &mut buffer).unwrap(), 50);
    assert_eq!(file.read_at(0, &mut buffer).unwrap(), 100);
    disk.fail_at(disk.io_count(), libc::EINTR, true);
    assert_eq!(file.read_at(0, &mut buffer).unwrap(), 100, "EINTR must not reach the caller");
    disk.fail_at(disk.io_count(), Fault::Flip, true);
    file.read_at(0, &mut buffer).unwrap();
    assert_eq!(buffer.iter().map(|byte| (byte ^ 7).count_ones()).sum::<u32>(), 1);
    disk.fail_matching(|call, path| call == Call::Write && path.ends_with("other"), 5, false);
    assert_eq!(file.write_at(0, &[1; 10], false).unwrap(), 10);
    assert_eq!(disk.fault_count(), 3);
    disk.fail_at(disk.io_count(), libc::ENOSPC, false);
    for _ in 0..3 {
        let error = file.write_at(0, &[1; 10], false).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    }
    assert_eq!(disk.fault_count(), 6);
    let counts: Vec<_> = disk.fault_counts().iter().collect();
    let expected = [
        (Call::Read, FaultKind::Error(libc::EINTR), 1),
        (Call::Read, FaultKind::Short, 1),
        (Call::Read, FaultKind::Flip, 1),
        (Call::Write, FaultKind::Error(libc::ENOSPC), 3),
    ];
    assert_eq!(counts, expected);
    disk.clear_faults();
    // The simulated disk ignores delays.
    disk.fail_at(0, Fault::Delay(std::time::Duration::from_secs(1)), false);
    file.size().unwrap();
    assert_eq!(disk.fault_count(), 6);
    assert_eq!(file.write_at(0, &[1; 10], false).unwrap(), 10);
    assert!(disk.flip_bit(Path::new("/dir.log"), 0).is_ok());
    assert!(disk.flip_bit(Path::new("/dir.log"), 800).is_err());
}

#[test]
fn full_disk_writes_what_fits_then_fails_until_space_is_freed() {
    let disk = SimDisk::new(1);
    let file = write(&disk, "/f", b"");
    write(&disk, "/ballast", &[0; 64]);
    disk.set_free_bytes(Some(10));
    assert_eq!(file.write_at(0, &[1; 16], false).unwrap(), 10);
    assert_eq!(file.write_at(10, &[1; 6], false).unwrap_err().raw_os_error(), Some(libc::ENOSPC));
    assert_eq!(file.write_at(0, &[2; 10], false).unwrap(), 10, "overwriting needs no space");
    disk.remove(Path::new("/ballast")).unwrap();
    assert_eq!(disk.free_bytes(Path::new("/")).unwrap(), 64);
    assert_eq!(file.write_at(10, &[1; 6], false).unwrap(), 6);
    assert_eq!(disk.fault_counts().of_kind(FaultKind::DiskFull), disk.fault_count());
    assert!(disk.fault_count() > 0);
}

#[test]
fn every_subset_of_pending_changes_can_be_kept() {
    let disk = SimDisk::new(1);
    let file = write(&disk, "/f", b"1");
    write_full(&*file, 1, b"2", false).unwrap();
    disk.rename(Path::new("/f"), Path::new("/g")).unwrap();
    let pending = disk.pending_changes();
    assert_eq!(pending.len(), 4, "{pending:?}");
    let mut observed = BTreeSet::new();
    for subset in 0..1u32 << pending.len() {
        let surviving: BTreeSet<u64> = (0..pending.len())
            .filter(|index| subset >> index & 1 == 1)
            .map(|index| pending[index].sequence)
            .collect();
        let image = disk.after_power_cut_keeping(|sequence| surviving.contains(&sequence));
        assert!(image.pending_changes().is_empty());
        observed.insert((read(&image, "/f"), read(&image, "/g")));
    }
    let contents = [&b""[..], b"1", b"\x002", b"12"].map(|bytes| Some(bytes.to_vec()));
    let mut expected: BTreeSet<_> = BTreeSet::from([(None, None)]);
    expected.extend(contents.iter().map(|bytes| (bytes.clone(), None)));
    expected.extend(contents.iter().map(|bytes| (None, bytes.clone())));
    assert_eq!(observed, expected);
}

#[test]
fn traces_and_images_are_determined_by_calls_and_seed() {
    let run = |seed: u64, byte: u8| {
        let disk = SimDisk::new(seed);
        let file = write(&disk, "/f", &[byte; 100_000]);
        let mut queue = disk.queue(8);
        let mut order = Vec::new();
        for token in 0..20 {
            let buffer = AlignedBuffer::copy_of(&[token as u8; 4096]);
            let operation = Operation::Write;
            let offset = token * 3000;
            queue.push(QueueRequest { token, file: file.clone(), operation, offset, buffer });
        }
        queue.submit();
        while let Some(completion) = queue.wait() {
            order.push(completion.token);
        }
        let image = disk.after_power_cut(9, LossModel::Random);
        (disk.trace(), order, read(&image, "/f"))
    };
    assert_eq!(run(3, 1), run(3, 1));
    assert_ne!(run(3, 1).0, run(3, 2).0, "the trace must depend on the written data");
    assert_ne!(run(3, 1).1, run(4, 1).1, "the completion order must depend on the seed");
    assert_ne!(run(3, 1).1, (0..20).collect::<Vec<_>>(), "completions must be reordered");
}

#[test]
fn unreachable_inodes_are_removed() {
    let disk = SimDisk::new(1);
    for round in 0..10 {
        let file = write(&disk, "/tmp", &[round; 1000]);
        drop(file);
        disk.rename(Path::new("/tmp"), Path::new("/f")).unwrap();
        disk.sync_directory(Path::new("/")).unwrap();
    }
    assert_eq!(disk.state.lock().inodes.len(), 1);
    disk.remove(Path::new("/f")).unwrap();
    assert_eq!(disk.state.lock().inodes.len(), 1, "a power cut could still restore the name");
    disk.sync_directory(Path::new("/")).unwrap();
    assert_eq!(disk.state.lock().inodes.len(), 0);
}
