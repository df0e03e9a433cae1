//! The peak disk usage under sustained overwrites, with the default options on real files.

use crate::common::Random;
use crate::fixture::{MIB, key, value};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use treering_lsm::{Db, Options};

fn directory_bytes(path: &Path) -> u64 {
    let sizes = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().metadata());
    // A file may be deleted after it is listed.
    sizes.flatten().map(|metadata| metadata.len()).sum()
}

/// Returns the peak size of the directory, as a multiple of the live data.
fn peak_amplification(live_bytes: u64, value_bytes: usize, writer_count: u64) -> f64 {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let (count, pool) = (live_bytes / (8 + value_bytes as u64), value(1, 4 * MIB as usize));
    let write = &|id: u64| {
        let mut random = Random::new(id + 1);
        for index in (id..5 * count).step_by(writer_count as usize) {
            let number = if index < count { index * 7919 % count } else { random.below(count) };
            db.put(&key(number), &pool[random.below(3 * MIB) as usize..][..value_bytes]).unwrap();
        }
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut peak_bytes = 0;
            while !is_done.load(Ordering::Relaxed) {
                peak_bytes = directory_bytes(directory.path()).max(peak_bytes);
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            peak_bytes
        });
        let writers: Vec<_> = (0..writer_count).map(|id| scope.spawn(move || write(id))).collect();
        let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        is_done.store(true, Ordering::Relaxed);
        results.into_iter().for_each(|result| result.unwrap());
        sampler.join().unwrap() as f64 / live_bytes as f64
    })
}

/// Each load is a value size and a number of writer threads.
fn assert_peak_within(bound: f64, live_bytes: u64, loads: &[(usize, u64)]) {
    for &(value_bytes, writer_count) in loads {
        let amplification = peak_amplification(live_bytes, value_bytes, writer_count);
        let result =
            format!("{amplification:.2} with {writer_count} writers of {value_bytes} bytes");
        assert!(amplification <= bound, "{result}");
        println!("{result}");
    }
}

#[test]
fn overwrites_of_200_mib_peak_within_3_times_the_live_data() {
    assert_peak_within(3.0, 200 * MIB, &[(10_000, 1), (600, 1)]);
}

#[test]
#[ignore = "takes a minute; .ci/long runs it"]
fn many_writers_peak_within_3_times_the_live_data() {
    assert_peak_within(3.0, 200 * MIB, &[(1_000_000, 64), (10_000, 64), (600, 64)]);
}

#[test]
#[ignore = "writes 15 GB; .ci/long runs it"]
fn overwrites_of_500_mib_peak_within_3_times_the_live_data() {
    assert_peak_within(3.0, 500 * MIB, &[(10_000, 1), (100, 1)]);
}

#[test]
#[ignore = "writes 30 GB; .ci/long runs it"]
fn overwrites_of_1_gib_peak_within_2_5_times_the_live_data() {
    assert_peak_within(2.5, 1024 * MIB, &[(10_000, 1), (600, 1)]);
}
