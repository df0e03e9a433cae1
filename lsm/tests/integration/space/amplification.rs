//! The peak disk usage under sustained overwrites, with the default options on real files.

use crate::common::Random;
use crate::fixture::{MIB, directory_bytes, key, value};
use std::sync::atomic::{AtomicBool, Ordering};
use treering_lsm::{Db, Options, WriteBatch, WriteOptions};

/// How the live data is overwritten.
#[derive(Clone, Copy, Debug)]
struct Load {
    value_bytes: usize,
    writer_count: u64,
    /// The number of puts in each write.
    batch_len: usize,
    /// If true, a delete of an absent key follows each write.
    has_deletes: bool,
}

/// Returns the load of one thread that makes single puts.
fn puts(value_bytes: usize) -> Load {
    Load { value_bytes, writer_count: 1, batch_len: 1, has_deletes: false }
}

/// Returns the peak size of the directory, as a multiple of the live data.
fn peak_amplification(live_bytes: u64, load: Load) -> f64 {
    let Load { value_bytes, writer_count, batch_len, has_deletes } = load;
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let db = Db::open(directory.path(), Options::default()).unwrap();
    let (count, pool) = (live_bytes / (8 + value_bytes as u64), value(1, 4 * MIB as usize));
    let write = &|id: u64| {
        let mut random = Random::new(id + 1);
        let mut indexes = (id..5 * count).step_by(writer_count as usize).peekable();
        while indexes.peek().is_some() {
            let mut batch = WriteBatch::new();
            for index in indexes.by_ref().take(batch_len) {
                let number = if index < count { index * 7919 % count } else { random.below(count) };
                let value = &pool[random.below(3 * MIB) as usize..][..value_bytes];
                match batch_len {
                    1 => db.put(&key(number), value).unwrap(),
                    _ => batch.put(db.default_keyspace(), &key(number), value).unwrap(),
                }
            }
            if !batch.is_empty() {
                db.write(&batch, &WriteOptions::default()).unwrap();
            }
            if has_deletes {
                db.delete(&key(count)).unwrap();
            }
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

fn assert_peak_within(bound: f64, live_bytes: u64, loads: &[Load]) {
    for &load in loads {
        let amplification = peak_amplification(live_bytes, load);
        let result = format!("{amplification:.2} with {load:?}");
        assert!(amplification <= bound, "{result}");
        println!("{result}");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "takes a minute; .ci/long runs it"]
    fn many_writers_peak_within_3_times_the_live_data() {
        let loads = [
            Load { writer_count: 64, ..puts(1_000_000) },
            Load { writer_count: 64, ..puts(10_000) },
            Load { writer_count: 64, ..puts(600) },
            Load { writer_count: 64, has_deletes: true, ..puts(10_000) },
        ];
        assert_peak_within(3.0, 200 * MIB, &loads);
    }

    #[test]
    #[ignore = "takes a minute; .ci/long runs it"]
    fn batches_peak_within_3_times_the_live_data() {
        let loads = [
            Load { batch_len: 1000, writer_count: 4, ..puts(600) },
            Load { batch_len: 15_000, ..puts(600) },
            Load { batch_len: 1000, writer_count: 8, ..puts(10_000) },
            Load { batch_len: 200, writer_count: 64, ..puts(10_000) },
            // Such batches are larger than a memtable.
            Load { batch_len: 7000, writer_count: 2, ..puts(10_000) },
        ];
        assert_peak_within(3.0, 200 * MIB, &loads);
    }

    #[test]
    #[ignore = "writes 15 GB; .ci/long runs it"]
    fn overwrites_of_500_mib_peak_within_3_times_the_live_data() {
        assert_peak_within(3.0, 500 * MIB, &[puts(10_000), puts(100)]);
    }

    #[test]
    #[ignore = "writes 45 GB; .ci/long runs it"]
    fn overwrites_of_1_gib_peak_within_2_5_times_the_live_data() {
        let many_writers = Load { writer_count: 64, ..puts(10_000) };
        assert_peak_within(2.5, 1024 * MIB, &[puts(10_000), puts(600), many_writers]);
    }

    #[test]
    #[ignore = "long"]
    fn overwrites_of_200_mib_peak_within_3_times_the_live_data() {
        assert_peak_within(3.0, 200 * MIB, &[puts(10_000), puts(600)]);
    }
}
