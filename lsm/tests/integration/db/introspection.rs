//! Tests the introspection API: level summaries, health reports, latency histograms and
//! per-operation performance counters.

use crate::common::{Random, calls_on, open, other_options, tiny_options};
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{Db, Degradation, Error, HealthState, WriteOptions};

/// Performs `count` random writes, which create tables in several levels.
fn fill(db: &Db, seed: u64, count: usize) {
    let mut random = Random::new(seed);
    for number in 0..count {
        let key = format!("key{:04}", random.below(3000));
        match random.below(8) {
            0 => db.delete(key.as_bytes()).unwrap(),
            _ => db.put(key.as_bytes(), &[number as u8; 100]).unwrap(),
        }
        if random.one_in(10) {
            db.step().unwrap();
        }
    }
}

#[test]
fn level_summary_matches_stats() {
    let db = open(&SimDisk::new(1), &tiny_options()).unwrap();
    let other = db.create_keyspace("other", other_options()).unwrap();
    fill(&db, 1, 3000);
    db.flush().unwrap();
    let (summary, stats) = (db.default_keyspace().level_summary(), db.stats());
    for (level, level_stats) in summary.levels.iter().zip(&stats.keyspaces[0].levels) {
        assert_eq!((level.tables, level.bytes), (level_stats.files, level_stats.bytes));
        assert_eq!(level.score, level_stats.score);
        assert!(level.tombstones <= level.entries && level.busy_tables == 0);
    }
    assert!(summary.levels[0].target_bytes.is_none() && summary.levels[6].target_bytes.is_some());
    assert!(summary.levels.iter().any(|level| level.tombstones > 0));
    let non_empty = summary.levels.iter().filter(|level| level.tables > 0).count();
    assert!(non_empty > 1 && summary.to_string().matches("\nL").count() == non_empty, "{summary}");
    assert_eq!(
        (other.level_summary().keyspace.as_str(), other.level_summary().tables()),
        ("other", 0)
    );
}

#[test]
fn health_reports_each_failure_until_it_clears() {
    // Every failure state that a writer can encounter must be visible to an operator who polls.
    let disk = SimDisk::new(2);
    let db = open(&disk, &tiny_options()).unwrap();
    assert!(matches!(db.health().state, HealthState::Healthy));

    let reasons = |db: &Db| match db.health().state {
        HealthState::Degraded { reasons } => reasons,
        state => panic!("{state:?}"),
    };
    db.put(b"oak", b"1").unwrap();
    disk.fail_matching(calls_on(Call::Open, "sst"), libc::EIO, true);
    assert!(db.flush().is_err());
    assert!(matches!(reasons(&db)[..], [Degradation::FlushFailing { error: Error::Io { .. } }]));
    assert!(db.health().accepts_writes() && db.health().memtables_free == 1);
    db.flush().unwrap();
    assert!(matches!(db.health().state, HealthState::Healthy));

    db.put(b"oak", b"2").unwrap();
    disk.fail_matching(calls_on(Call::Open, "sst"), libc::ENOSPC, true);
    assert!(db.flush().is_err());
    assert!(matches!(reasons(&db)[..], [Degradation::DiskFull { .. }]));
    assert!(!db.health().accepts_writes());
    db.step().unwrap();
    assert!(matches!(db.health().state, HealthState::Healthy));

    disk.fail_matching(|call, _| call == Call::Sync, libc::EIO, true);
    db.put(b"oak", b"3").unwrap();
    let poisoned = (0..50).any(|_| {
        let options = WriteOptions::sync();
        db.default_keyspace().put_with(b"oak", b"4", &options).is_err() || db.flush().is_err()
    });
    assert!(poisoned, "the injected sync failure did not fail any write");
    let health = db.health();
    assert!(matches!(&health.state, HealthState::Poisoned { error: Error::Poisoned { .. } }));
    assert!(!health.accepts_writes());
    let handle = db.clone();
    assert!(db.close().is_err());
    assert!(matches!(handle.health().state, HealthState::Closed));
}

#[test]
fn histograms_count_each_operation_once_when_enabled() {
    let db = open(&SimDisk::new(3), &tiny_options()).unwrap();
    assert!(db.histograms().is_none());
    let mut options = tiny_options();
    options.histograms = true;
    let db = open(&SimDisk::new(3), &options).unwrap();
    let keyspace = db.default_keyspace();
    for number in 0..100u8 {
        keyspace.put_with(&[number], &[1; 300], &WriteOptions::sync()).unwrap();
    }
    db.delete(b"oak").unwrap();
    db.compact().unwrap();
    for number in 0..50u8 {
        assert!(db.get(&[number]).unwrap().is_some());
    }
    keyspace.multi_get(&[b"oak", b"yew"], &Default::default());
    let mut cursor = keyspace.cursor(&Default::default()).unwrap();
    assert!(cursor.seek_to_first().unwrap() && cursor.seek(&[7]).unwrap());
    let histograms = db.histograms().unwrap();
    let counts = [
        &histograms.write,
        &histograms.sync_wait,
        &histograms.get,
        &histograms.multi_get,
        &histograms.seek,
    ];
    assert_eq!(counts.map(|latency| latency.count), [101, 100, 50, 1, 2], "{histograms}");
    assert!(
        histograms.flush.count > 0
            && histograms.compaction.count > 0
            && histograms.wal_sync.count > 0
    );
    for (name, latency) in histograms.rows() {
        let quantiles = [
            latency.min,
            latency.p50,
            latency.p90,
            latency.p99,
            latency.p99_9,
            latency.p99_99,
            latency.max,
        ];
        assert!(
            quantiles.is_sorted() && latency.min <= latency.mean && latency.mean <= latency.max,
            "{name} {latency:?}"
        );
    }
    assert_eq!(histograms.to_string().lines().count(), 9, "{histograms}");
    db.reset_stats();
    assert_eq!(db.histograms().unwrap().get.count, 0);
}

#[test]
fn perf_context_counts_only_measured_operations() {
    let mut options = tiny_options();
    options.default_keyspace.level0_tables = 64;
    let db = open(&SimDisk::new(4), &options).unwrap();
    // Use an incompressible value.
    let value: [u8; 100] = std::array::from_fn(|index| index as u8);
    for _ in 0..3 {
        db.put(b"a", &value).unwrap();
        db.put(b"z", &value).unwrap();
        db.flush().unwrap();
    }
    db.put(b"m", b"1").unwrap();
    let (result, perf) = db.measure(|| db.get(b"m"));
    assert!(result.unwrap().is_some());
    assert_eq!((perf.memtables_searched, perf.tables_considered), (1, 0));
    let (_, perf) = db.measure(|| db.get(b"n").unwrap());
    assert_eq!(perf.tables_considered, 3);
    assert_eq!(perf.filter_negatives + perf.filter_false_positives, 3);
    let (_, cold) = db.measure(|| db.get(b"a").unwrap());
    let (_, warm) = db.measure(|| db.get(b"a").unwrap());
    assert!(cold.blocks_read == 1 && cold.bytes_read > 100 && !cold.read_time.is_zero());
    assert_eq!((warm.blocks_read, warm.tables_considered), (0, 1));
    // A nested measurement does not count towards the outer one, and a panic ends a measurement.
    let ((_, inner), outer) = db.measure(|| db.measure(|| db.get(b"a").unwrap()));
    assert_eq!((inner.tables_considered, outer.tables_considered), (1, 0));
    let panicking_measurement =
        std::panic::AssertUnwindSafe(|| db.measure(|| panic!("injected panic")));
    assert!(std::panic::catch_unwind(panicking_measurement).is_err());
    db.get(b"a").unwrap();
    assert_eq!(db.measure(|| ()).1, Default::default());
    let sync = || db.default_keyspace().put_with(b"a", b"2", &WriteOptions::sync()).unwrap();
    assert!(!db.measure(sync).1.sync_time.is_zero());
}
