//! The large-value suite: all measurements of one kind of value, taken on one database.
//!
//! Writing several gigabytes takes far longer than reading them, so a round runs every [`Phase`] in
//! order on the same database, in one child process. Each phase becomes one row of the results.

use crate::data::{KEY_BYTES, ValueKind};
use crate::engines::{self, BenchResult, Engine};
use crate::machine;
use crate::measure::{self, Job, Measurement};
use crate::workload::{BlobThreshold, Config, Kind};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Instant;

/// The name that selects the suite in `--workloads`.
pub(crate) const NAME: &str = "large_values";
/// The name that selects the suite with [`JSON_VALUES`].
pub(crate) const JSON_NAME: &str = "json_values";
pub(crate) const JSON_VALUES: ValueKind = ValueKind::Json(1000);

/// The engines that can set the offered load of [`Phase::FixedRate`], in order of preference.
pub(crate) const RATE_PEERS: [&str; 2] = ["rocksdb", "blobdb"];

/// One step of a round. The variants are in execution order.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Phase {
    Fill,
    Overwrite,
    /// Flushes and waits for compactions. Its bytes written include the fill and the overwrite.
    Settle,
    ReadRandom,
    SeekRandom,
    /// Open-loop puts, each timed from when it was due.
    FixedRate,
}

impl Phase {
    pub(crate) const ALL: [Phase; 6] = [
        Phase::Fill,
        Phase::Overwrite,
        Phase::Settle,
        Phase::ReadRandom,
        Phase::SeekRandom,
        Phase::FixedRate,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Phase::Fill => "fillrandom",
            Phase::Overwrite => "overwrite",
            Phase::Settle => "settle",
            Phase::ReadRandom => "readrandom",
            Phase::SeekRandom => "seekrandom_10",
            Phase::FixedRate => "fixed_rate",
        }
    }

    /// Returns the key of this phase in the results, such as `large_4000_overwrite`.
    pub(crate) fn row(self, values: ValueKind) -> String {
        match values {
            ValueKind::Synthetic(bytes) => format!("large_{bytes}_{}", self.name()),
            ValueKind::Json(bytes) => format!("json_{bytes}_{}", self.name()),
        }
    }
}

/// The rate of [`Phase::FixedRate`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum OfferedLoad {
    /// The phase is skipped.
    None,
    /// Half of the engine's own throughput in [`Phase::Overwrite`] of the same round.
    HalfOfOverwrite,
    PutsPerSec(u64),
}

/// The parameters of one round of one engine, passed to the child process as JSON.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Round {
    pub(crate) engine: String,
    pub(crate) directory: PathBuf,
    pub(crate) values: ValueKind,
    pub(crate) blob_threshold: BlobThreshold,
    pub(crate) keys: u64,
    pub(crate) read_secs: f64,
    pub(crate) offered_load: OfferedLoad,
    pub(crate) fixed_rate_secs: f64,
    pub(crate) seed: u64,
}

impl Round {
    fn config(&self) -> Config {
        Config::Large { values: self.values, blob_threshold: self.blob_threshold }
    }

    /// Returns the job of `phase`. Each phase draws a different sequence of keys.
    fn job(&self, phase: Phase, kind: Kind, secs: f64) -> Job {
        Job {
            engine: self.engine.clone(),
            config: self.config(),
            kind,
            threads: 1,
            directory: self.directory.clone(),
            keys: self.keys,
            secs,
            seed: self.seed + 100 * phase as u64,
        }
    }
}

/// Runs `round` in the current process, in a directory that must be empty.
///
/// # Errors
/// Returns the first engine or system error. Also fails if the gets found a different number of
/// keys than the puts wrote.
pub(crate) fn run(round: &Round) -> BenchResult<Vec<(Phase, Measurement)>> {
    let engine = engines::open(&round.engine, &round.directory, round.config())?;
    let written_before = engine.written_bytes();
    // `Kind::Load` has no time limit, so that all engines hold the same data afterwards.
    let writes = [Phase::Fill, Phase::Overwrite].map(|phase| round.job(phase, Kind::Load, 0.0));
    let fill = run_phase(&*engine, Phase::Fill, &writes[0])?;
    let overwrite = run_phase(&*engine, Phase::Overwrite, &writes[1])?;

    let started = Instant::now();
    engine.flush_and_wait()?;
    let mut settle = Measurement {
        secs: started.elapsed().as_secs_f64(),
        written_bytes: engine.written_bytes() - written_before,
        user_bytes: fill.user_bytes + overwrite.user_bytes,
        disk_bytes: machine::allocated_bytes(&round.directory)?,
        rss_bytes: machine::peak_rss_bytes(),
        ..Measurement::default()
    };
    let mut is_written = vec![false; round.keys as usize];
    for number in writes.iter().flat_map(|job| key_numbers(job).take(round.keys as usize)) {
        is_written[number] = true;
    }
    let live_keys = is_written.iter().filter(|is_written| **is_written).count();
    settle.live_bytes = (live_keys * (KEY_BYTES + round.values.bytes())) as u64;

    // Some virtual machines evict idle pages even while memory is free.
    machine::fill_page_cache(&round.directory)?;
    // An unrecorded run opens the files and fills the block cache.
    let warm_up = round.job(Phase::Settle, Kind::ReadRandom, round.read_secs / 4.0);
    measure::measure(&*engine, &warm_up, "warm_up")?;
    let gets = round.job(Phase::ReadRandom, Kind::ReadRandom, round.read_secs);
    let read = run_phase(&*engine, Phase::ReadRandom, &gets)?;
    let expected = key_numbers(&gets).take(read.ops as usize).filter(|n| is_written[*n]).count();
    if read.found != expected as u64 {
        return Err(format!("readrandom found {} keys, but {expected} exist", read.found));
    }
    let seeks = round.job(Phase::SeekRandom, Kind::Seek { nexts: 10 }, round.read_secs);
    let seek = run_phase(&*engine, Phase::SeekRandom, &seeks)?;
    engine.check_cache_size()?;

    let puts_per_sec = match round.offered_load {
        OfferedLoad::None => None,
        OfferedLoad::HalfOfOverwrite => Some((overwrite.ops_per_sec() as u64 / 2).max(1)),
        OfferedLoad::PutsPerSec(rate) => Some(rate),
    };
    let mut results = vec![
        (Phase::Fill, fill),
        (Phase::Overwrite, overwrite),
        (Phase::Settle, settle),
        (Phase::ReadRandom, read),
        (Phase::SeekRandom, seek),
    ];
    if let Some(per_sec) = puts_per_sec {
        let kind = Kind::OverwriteFixedRate { per_sec };
        let job = round.job(Phase::FixedRate, kind, round.fixed_rate_secs);
        results.push((Phase::FixedRate, run_phase(&*engine, Phase::FixedRate, &job)?));
    }
    engine.close()?;
    Ok(results)
}

fn run_phase(engine: &dyn Engine, phase: Phase, job: &Job) -> BenchResult<Measurement> {
    measure::measure(engine, job, phase.name())
}

/// Returns the endless sequence of key numbers that the single thread of `job` draws.
fn key_numbers(job: &Job) -> impl Iterator<Item = usize> {
    let mut random = measure::key_generator(job, 0);
    std::iter::repeat_with(move || random.below(job.keys) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_names_identify_the_values() {
        assert_eq!(Phase::Overwrite.row(ValueKind::Synthetic(4000)), "large_4000_overwrite");
        assert_eq!(Phase::FixedRate.row(JSON_VALUES), "json_1000_fixed_rate");
    }
}
