//! Tests a secondary whose primary runs during its catch-ups: between any two of its calls to the
//! simulated disk, and in a second process on real files.

use crate::common::workload::{History, check_prefix, contents, run_workload};
use crate::common::{Random, open, other_options, tiny_options};
use crate::fixture::key;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{TryRecvError, channel};
use std::sync::{Arc, Mutex};
use treering_lsm::io::fault::FaultDisk;
use treering_lsm::io::sim::{Call, SimDisk};
use treering_lsm::{Db, Environment, Options, ReadOptions, WriteBatch, WriteOptions};

/// Returns an environment on `disk` that runs `hook` before each call.
fn hooked(disk: &SimDisk, hook: impl Fn(Call, &Path) + Send + Sync + 'static) -> Environment {
    let hooked = FaultDisk::new(Arc::new(disk.clone()), 1);
    let never_matches = move |call, path: &Path| {
        hook(call, path);
        false
    };
    hooked.fail_matching(never_matches, libc::EIO, false);
    Environment::manual(Arc::new(hooked))
}

/// A primary that runs a random workload in bursts.
struct Primary {
    disk: SimDisk,
    options: Options,
    db: Option<Db>,
    random: Random,
    history: History,
    /// The number of bursts that may still interrupt the secondary.
    bursts_left: u32,
}

impl Primary {
    fn run_burst(&mut self) {
        if self.random.one_in(10) {
            self.db = None;
        }
        let db = self.db.get_or_insert_with(|| open(&self.disk, &self.options).unwrap());
        let count = 1 + self.random.below(12) as usize;
        run_workload(db, &mut self.random, &mut self.history, count).unwrap();
        if self.random.one_in(4) {
            // Overwrite the ring buffer, or commit a batch that bypasses the WAL.
            let filler = db.open_or_create_keyspace("filler", Default::default()).unwrap();
            let mut batch = WriteBatch::new();
            batch.put(&filler, b"a", &vec![1; self.random.below(200_000) as usize]).unwrap();
            db.write(&batch, &WriteOptions::default()).unwrap();
        }
    }
}

#[test]
#[ignore = "ci"]
fn catch_up_returns_a_prefix_wherever_the_primary_interrupts_it() {
    let mut interruptions = 0;
    for seed in 0..12 {
        let (disk, mut options) = (SimDisk::new(seed), tiny_options());
        options.write_buffer_bytes = Some(if seed % 2 == 0 { 16 << 10 } else { 256 << 10 });
        // The ring buffer is mapped, written with system calls, or unavailable.
        let is_refused = move |call, path: &Path| {
            seed % 3 > 0 && call == Call::Map
                || seed % 3 == 2 && path.ends_with("RING") && call == Call::SetSize
        };
        disk.fail_matching(is_refused, libc::EPERM, false);
        let db = open(&disk, &options).unwrap();
        db.create_keyspace("other", other_options()).unwrap();
        let (random, history) = (Random::new(seed), History::default());
        let primary =
            Primary { disk: disk.clone(), options, db: Some(db), random, history, bursts_left: 0 };
        let primary = Arc::new(Mutex::new(primary));
        let hook_primary = Arc::clone(&primary);
        let environment = hooked(&disk, move |_, _| {
            let mut primary = hook_primary.lock().unwrap();
            if primary.bursts_left > 0 && primary.random.one_in(10) {
                primary.bursts_left -= 1;
                primary.run_burst();
            }
        });
        let (mut secondary, mut commits) = (None::<Db>, 0);
        for round in 0..25 {
            let acknowledged = {
                let mut primary = primary.lock().unwrap();
                primary.run_burst();
                primary.bursts_left = 4;
                primary.history.acknowledged
            };
            match secondary.as_ref().filter(|_| round % 8 != 0) {
                Some(secondary) => secondary.catch_up().unwrap(),
                None => {
                    let opened = Db::open_secondary_in(environment.clone(), "/db", tiny_options());
                    secondary = Some(opened.unwrap());
                }
            }
            interruptions += 4 - std::mem::take(&mut primary.lock().unwrap().bursts_left);
            let actual = contents(secondary.as_ref().unwrap());
            let (context, primary) =
                (format!("seed {seed} round {round}"), primary.lock().unwrap());
            commits = check_prefix(&context, &actual, &primary.history, acknowledged.max(commits));
        }
        assert_eq!(disk.fault_count() > 0, seed % 3 > 0);
    }
    assert!(interruptions > 600, "{interruptions}");
}

#[test]
fn manifest_edits_and_logged_writes_appear_in_commit_order() {
    // Each step is made visible by the WAL or by the manifest, and no later step hides its effect.
    let mut interrupted_calls = 0;
    for (first_call, distance) in (0..45).flat_map(|call| [1, 4, 9, 14].map(|it| (call, it))) {
        let (disk, options) = (SimDisk::new(1), tiny_options());
        let primary = open(&disk, &options).unwrap();
        primary.create_keyspace("dropped", Default::default()).unwrap();
        let countdown = Arc::new(Mutex::new(None::<i32>));
        let hook_countdown = Arc::clone(&countdown);
        let environment = hooked(&disk, move |_, _| {
            let mut countdown = hook_countdown.lock().unwrap();
            let Some(calls) = countdown.as_mut() else { return };
            if *calls == 0 {
                primary.put(b"1", b"").unwrap();
                primary.drop_keyspace("dropped").unwrap();
                primary.put(b"2", b"").unwrap();
            } else if *calls == -distance {
                primary.put(b"3", b"").unwrap();
                let mut batch = WriteBatch::new();
                batch.put(primary.default_keyspace(), b"4", &[0; 20_000]).unwrap();
                batch.put(primary.default_keyspace(), b"4b", &[0; 20_000]).unwrap();
                primary.write(&batch, &WriteOptions::default()).unwrap();
                primary.put(b"5", b"").unwrap();
                primary
                    .create_keyspace("created", Default::default())
                    .unwrap()
                    .put(b"a", b"")
                    .unwrap();
            }
            *calls -= 1;
        });
        let secondary = Db::open_secondary_in(environment, "/db", options).unwrap();
        *countdown.lock().unwrap() = Some(first_call);
        secondary.catch_up().unwrap();
        interrupted_calls += u32::from(countdown.lock().unwrap().take() < Some(0));
        let has = |key: &[u8]| secondary.get(key).unwrap().is_some();
        let exists = |name| secondary.keyspace(name).is_ok();
        let steps = [
            has(b"1"),
            !exists("dropped"),
            has(b"2"),
            has(b"3"),
            has(b"4"),
            has(b"5"),
            exists("created"),
        ];
        assert!(steps.is_sorted_by(|a, b| a >= b), "call {first_call} + {distance}: {steps:?}");
    }
    // The last runs are not interrupted, so the others cover every call.
    assert!((40..180).contains(&interrupted_calls), "{interrupted_calls}");
}

const KEY_COUNT: u64 = 100;
const DIRECTORY_VARIABLE: &str = "TREERING_TEST_PRIMARY";

/// Commit `number` stores its number under "last" and under one of the other keys.
fn commit(db: &Db, number: u64) {
    // Some values go to blob files, and some batches bypass the WAL.
    let repeats = if number.is_multiple_of(211) { 4000 } else { number as usize % 150 + 1 };
    let mut batch = WriteBatch::new();
    batch
        .put(db.default_keyspace(), &key(number % KEY_COUNT), &key(number).repeat(repeats))
        .unwrap();
    batch.put(db.default_keyspace(), b"last", &key(number)).unwrap();
    let is_synced = number.is_multiple_of(97);
    db.write(&batch, &if is_synced { WriteOptions::sync() } else { Default::default() }).unwrap();
}

/// Writes until stdin is closed, and reopens the database now and then. Answers each line with the
/// number of the last commit.
fn run_primary(directory: &Path) {
    let (sender, requests) = channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|_| sender.send(())));
    let mut db = Db::open(directory, tiny_options()).unwrap();
    for number in 0.. {
        commit(&db, number);
        if number % 1000 == 999 {
            db.close().unwrap();
            db = Db::open(directory, tiny_options()).unwrap();
        }
        match (number >= KEY_COUNT).then(|| requests.try_recv()) {
            Some(Ok(())) => println!("\nacknowledged {number}"),
            Some(Err(TryRecvError::Disconnected)) => return,
            _ => {}
        }
    }
}

/// Checks that one scan sees the state after some commit, and returns that commit's number.
fn last_commit(db: &Db) -> u64 {
    let mut cursor = db.default_keyspace().cursor(&ReadOptions::default()).unwrap();
    let mut numbers = Vec::new();
    cursor.seek_to_first().unwrap();
    while cursor.valid() {
        numbers.push(u64::from_be_bytes(*cursor.value().last_chunk().unwrap()));
        cursor.next().unwrap();
    }
    let last = numbers.pop().unwrap();
    numbers.sort_unstable();
    assert!(numbers.iter().copied().eq(last + 1 - KEY_COUNT..=last), "{last}: {numbers:?}");
    last
}

#[test]
fn secondary_follows_a_primary_in_another_process() {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        return run_primary(Path::new(&directory));
    }
    let directory = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            std::thread::current().name().unwrap(),
            "--include-ignored",
            "--nocapture",
        ])
        .env(DIRECTORY_VARIABLE, directory.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut requests = child.stdin.take().unwrap();
    let mut responses = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut acknowledged = || {
        writeln!(requests).unwrap();
        responses.find_map(|line| line.strip_prefix("acknowledged ")?.parse::<u64>().ok()).unwrap()
    };
    acknowledged();
    let secondary = Db::open_secondary(directory.path(), tiny_options()).unwrap();
    let is_done = AtomicBool::new(false);
    let mut catch_up_repeatedly = || {
        for round in 0.. {
            let expected = acknowledged();
            secondary.catch_up().unwrap();
            assert!(last_commit(&secondary) >= expected);
            if round >= 100 && expected >= 4000 {
                break;
            }
        }
    };
    std::thread::scope(|scope| {
        // A concurrent reader must never see a mixture of two states, or an older one.
        scope.spawn(|| {
            let mut previous = 0;
            while !is_done.load(Ordering::Relaxed) {
                let last = last_commit(&secondary);
                assert!(last >= std::mem::replace(&mut previous, last));
            }
        });
        let result =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(&mut catch_up_repeatedly));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    let expected = acknowledged();
    child.kill().unwrap();
    child.wait().unwrap();
    secondary.catch_up().unwrap();
    secondary.verify().unwrap();
    let recovered = Db::open(directory.path(), tiny_options()).unwrap();
    assert!(last_commit(&secondary) >= expected);
    assert_eq!(last_commit(&secondary), last_commit(&recovered));
    assert!(recovered.stats().keyspaces[0].levels[1..].iter().any(|level| level.files > 0));
}
