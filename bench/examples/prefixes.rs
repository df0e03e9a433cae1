//! Measures prefix scans with and without prefix filters, for present and absent prefixes, in a
//! database with overlapping tables.
//!
//! ```text
//! cargo run --release -p treering-bench --example prefixes -- \
//!     [DIRECTORY] [USERS] [ITEMS] [ROUNDS]
//! ```
//! A key consists of a hashed user id (8 bytes) and an item id (8 bytes). Only even-numbered users
//! have items, which are written in random order. The run fails if the two databases return
//! different entry counts.
#![allow(clippy::disallowed_methods, reason = "the benchmark uses the real clock and file system")]

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Instant;
use treering_lsm::{Db, KeyspaceOptions, Options, ReadOptions};

type AnyResult<T> = Result<T, Box<dyn Error>>;

/// Number of scans per measurement.
const SCANS: u64 = 20_000;
const VALUE_BYTES: usize = 100;

fn splitmix64(number: u64) -> u64 {
    let mut z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn fill(path: &Path, prefix_bytes: Option<u16>, users: u64, items: u64) -> AnyResult<Db> {
    let mut keyspace = KeyspaceOptions::default();
    keyspace.table_bytes = 8 << 20;
    keyspace.level_base_bytes = 32 << 20;
    keyspace.prefix_bytes = prefix_bytes;
    let mut options = Options::default();
    options.write_buffer_bytes = Some(8 << 20);
    options.default_keyspace = keyspace;
    let db = Db::open(path, options)?;
    for number in 0..users / 2 * items {
        let (user, item) = (splitmix64(number) % (users / 2) * 2, splitmix64(!number) % items);
        let key = [splitmix64(user).to_be_bytes(), item.to_be_bytes()].concat();
        db.put(&key, &[number as u8; VALUE_BYTES])?;
    }
    db.flush()?;
    db.wait_for_compactions()?;
    Ok(db)
}

/// Runs `SCANS` prefix scans. Returns the mean time per scan in microseconds and the total number
/// of entries found.
fn scan(db: &Db, users: u64, is_present: bool, round: u64) -> AnyResult<(f64, u64)> {
    let (mut found, started) = (0, Instant::now());
    for number in 0..SCANS {
        let user = splitmix64(number + round * SCANS) % (users / 2) * 2 + u64::from(!is_present);
        let prefix = splitmix64(user).to_be_bytes();
        for entry in db.default_keyspace().prefix(&prefix, &ReadOptions::default())? {
            entry?;
            found += 1;
        }
    }
    Ok((started.elapsed().as_secs_f64() * 1e6 / SCANS as f64, found))
}

fn main() -> AnyResult<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().map_or_else(std::env::temp_dir, PathBuf::from);
    let mut number = |default: u64| arguments.next().map_or(Ok(default), |text| text.parse());
    let (users, items, rounds) = (number(200_000)?, number(10)?, number(5)?);
    let temp_directory = tempfile::tempdir_in(directory)?;
    let without = fill(&temp_directory.path().join("without"), None, users, items)?;
    let with = fill(&temp_directory.path().join("with"), Some(8), users, items)?;
    println!(
        "{}\n{}",
        without.default_keyspace().level_summary(),
        with.default_keyspace().level_summary()
    );
    println!("us per scan           no filter    filter");
    for round in 0..rounds {
        for is_present in [true, false] {
            let (slow, found) = scan(&without, users, is_present, round)?;
            let (fast, found_with_filter) = scan(&with, users, is_present, round)?;
            if found != found_with_filter || (found == 0) == is_present {
                return Err(format!(
                    "unexpected entry counts: {found} without prefix filters, {found_with_filter} \
                     with them"
                )
                .into());
            }
            let label = if is_present { "present" } else { "absent" };
            println!("{label:<20} {slow:>10.2} {fast:>9.2}");
        }
    }
    Ok(())
}
