//! Stores a time series of sensor readings. A time to live (TTL) expires old readings, and range
//! deletes remove many readings at once. All readings share one keyspace, ordered by sensor and
//! then by time:
//!
//! ```text
//! sensor/   time in milliseconds, big-endian  →  reading
//! ```
//!
//! Run with `cargo run --release -p treering-lsm --example time_series [DIRECTORY]`.

use std::time::Duration;
use treering_lsm::{Db, Keyspace, KeyspaceOptions, Options, ReadOptions, Result};

const SENSOR_COUNT: u64 = 50;
const READINGS_PER_SENSOR: u64 = 2000;

fn key(sensor: &str, millis: u64) -> Vec<u8> {
    [sensor.as_bytes(), b"/", &millis.to_be_bytes()].concat()
}

/// Returns a sensor's readings in the time range `from..to`, newest first.
fn readings(
    series: &Keyspace,
    sensor: &str,
    from: u64,
    to: u64,
) -> Result<impl Iterator<Item = Result<f64>>> {
    let range = series.range(key(sensor, from)..key(sensor, to), &ReadOptions::default())?;
    Ok(range.rev().map(|entry| {
        let (_, value) = entry?;
        Ok(value[..].try_into().map_or(f64::NAN, f64::from_be_bytes))
    }))
}

fn keyspace(db: &Db) -> Result<Keyspace> {
    let mut options = KeyspaceOptions::default();
    // Readings expire after a week. The engine drops expired tables whole, so the application needs
    // no cleanup job.
    options.ttl = Some(Duration::from_secs(7 * 24 * 3600));
    db.open_or_create_keyspace("series", options)
}

fn main() -> Result<()> {
    let argument = std::env::args_os().nth(1).map(std::path::PathBuf::from);
    let temporary_name = format!("treering-time-series-{}", std::process::id());
    let directory = argument.clone().unwrap_or_else(|| std::env::temp_dir().join(temporary_name));
    let db = Db::open(&directory, Options::default())?;
    let series = keyspace(&db)?;

    for minute in 0..READINGS_PER_SENSOR {
        for sensor in 0..SENSOR_COUNT {
            let value = 20.0 + (minute as f64 / 60.0 + sensor as f64).sin();
            let key = key(&format!("sensor-{sensor:02}"), minute * 60_000);
            series.put(&key, &value.to_be_bytes())?;
        }
    }
    println!("{} readings of {SENSOR_COUNT} sensors", SENSOR_COUNT * READINGS_PER_SENSOR);

    // Query the last hour of one sensor.
    let to = READINGS_PER_SENSOR * 60_000;
    let last_hour: Vec<f64> =
        readings(&series, "sensor-07", to - 3_600_000, to)?.collect::<Result<_>>()?;
    let mean = last_hour.iter().sum::<f64>() / last_hour.len() as f64;
    println!("sensor-07: {} readings in the last hour, mean {mean:.2}", last_hour.len());
    assert_eq!(last_hour.len(), 60);

    // Remove a sensor. This is one small write, regardless of the number of readings.
    series.delete_range(key("sensor-07", 0)..key("sensor-08", 0))?;
    assert_eq!(readings(&series, "sensor-07", 0, to)?.count(), 0);
    // Delete the first day (1,440 readings) of every sensor, with one range delete per sensor.
    for sensor in 0..SENSOR_COUNT {
        let sensor = format!("sensor-{sensor:02}");
        series.delete_range(key(&sensor, 0)..key(&sensor, 24 * 3_600_000))?;
    }
    let remaining = series.range(.., &ReadOptions::default())?.count() as u64;
    println!("{remaining} readings remain");
    assert_eq!(remaining, (SENSOR_COUNT - 1) * (READINGS_PER_SENSOR - 24 * 60));

    db.compact()?;
    println!(
        "after compaction: {} entries in tables, {} range tombstones",
        series.estimate(..)?.entries,
        {
            let stats = db.stats();
            stats.keyspaces.iter().map(|keyspace| keyspace.range_deletes).sum::<usize>()
        }
    );
    drop(series);
    db.close()?;
    match argument {
        Some(_) => Ok(()),
        None => Db::destroy(&directory),
    }
}
