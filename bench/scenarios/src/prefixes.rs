//! Measures prefix scans with and without prefix filters, for present and absent prefixes, in a
//! database with overlapping tables.
//!
//! ```text
//! cargo run --profile dist -p treering-scenarios --all-features --bin prefixes -- \
//!     [DIRECTORY] [USERS] [ITEMS] [ROUNDS]
//! ```
//! A key consists of a hashed user id (8 bytes) and an item id (8 bytes). Only even-numbered users
//! have items, which are written in random order. The run fails if the two databases return
//! different entry counts.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Instant;
use treering_lsm::{Db, KeyspaceOptions, Options, ReadOptions};

type AnyResult<T> = Result<T, Box<dyn Error>>;

/// Number of scans per measurement.
const SCAN_COUNT: u64 = 20_000;
const VALUE_BYTES: usize = 100;

fn splitmix64(number: u64) -> u64 {
    let mut z = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn fill(path: &Path, prefix_bytes: Option<u16>, user_count: u64, item_count: u64) -> AnyResult<Db> {
    let mut keyspace_options = KeyspaceOptions::default();
    keyspace_options.table_bytes = 8 << 20;
    keyspace_options.level_base_bytes = 32 << 20;
    keyspace_options.prefix_bytes = prefix_bytes;
    let mut options = Options::default();
    options.write_buffer_bytes = Some(8 << 20);
    options.default_keyspace = keyspace_options;
    let db = Db::open(path, options)?;
    for number in 0..user_count / 2 * item_count {
        let (user, item) =
            (splitmix64(number) % (user_count / 2) * 2, splitmix64(!number) % item_count);
        let key = [splitmix64(user).to_be_bytes(), item.to_be_bytes()].concat();
        db.put(&key, &[number as u8; VALUE_BYTES])?;
    }
    db.flush()?;
    db.wait_for_compactions()?;
    Ok(db)
}

/// Runs `SCAN_COUNT` prefix scans. Returns the mean time per scan in microseconds and the total
/// number of entries found.
fn scan(db: &Db, user_count: u64, is_present: bool, round: u64) -> AnyResult<(f64, u64)> {
    let (mut entry_count, start) = (0, Instant::now());
    for number in 0..SCAN_COUNT {
        let user =
            splitmix64(number + round * SCAN_COUNT) % (user_count / 2) * 2 + u64::from(!is_present);
        let prefix = splitmix64(user).to_be_bytes();
        for entry in db.default_keyspace().prefix(&prefix, &ReadOptions::default())? {
            entry?;
            entry_count += 1;
        }
    }
    Ok((start.elapsed().as_secs_f64() * 1e6 / SCAN_COUNT as f64, entry_count))
}

fn main() -> AnyResult<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().map_or_else(std::env::temp_dir, PathBuf::from);
    let mut next_argument =
        |default: u64| arguments.next().map_or(Ok(default), |text| text.parse());
    let (user_count, item_count, rounds) =
        (next_argument(200_000)?, next_argument(10)?, next_argument(5)?);
    let temp_directory = tempfile::tempdir_in(directory)?;
    let db_without_filter =
        fill(&temp_directory.path().join("without"), None, user_count, item_count)?;
    let db_with_filter =
        fill(&temp_directory.path().join("with"), Some(8), user_count, item_count)?;
    println!(
        "{}\n{}",
        db_without_filter.default_keyspace().level_summary(),
        db_with_filter.default_keyspace().level_summary()
    );
    println!("us per scan           no filter    filter");
    for round in 0..rounds {
        for is_present in [true, false] {
            let (unfiltered_us, count_without_filter) =
                scan(&db_without_filter, user_count, is_present, round)?;
            let (filtered_us, count_with_filter) =
                scan(&db_with_filter, user_count, is_present, round)?;
            if count_without_filter != count_with_filter
                || (count_without_filter == 0) == is_present
            {
                return Err(format!(
                    "unexpected entry counts: {count_without_filter} without prefix filters, \
                     {count_with_filter} with them"
                )
                .into());
            }
            let label = if is_present { "present" } else { "absent" };
            println!("{label:<20} {unfiltered_us:>10.2} {filtered_us:>9.2}");
        }
    }
    Ok(())
}
