//! Checks determinism by running the same list twice under the same configuration. Both runs must
//! issue identical I/O, including up to a power failure and during the recovery from it.

use super::config::Config;
use super::operations::Step;
use super::perturb::contents;
use super::runner::{RunOptions, run_list};
use crate::runner::{Counters, Random, TestFailure};
use crate::workload::open;
use treering_lsm::io::sim::{LossModel, SimDisk};

/// The number of configurations to check.
const CONFIG_COUNT: usize = 3;
/// The number of power failures per configuration.
const POWER_FAILURE_COUNT: usize = 2;

/// Checks a few random deterministic configurations, each with and without power failures.
pub(super) fn check(
    list: &[Step],
    configs: &[Config],
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let deterministic: Vec<_> = configs.iter().filter(|config| config.is_deterministic()).collect();
    for _ in 0..CONFIG_COUNT {
        let config = *random.pick(&deterministic);
        let with_context =
            |failure: TestFailure| format!("with configuration {config:?}: {failure}");
        let sessions = compare_two_runs(list, config, None, counters).map_err(with_context)?;
        for _ in 0..POWER_FAILURE_COUNT {
            let session = random.below(sessions.len() as u64) as usize;
            let io_index = random.below(sessions[session].1);
            let loss = (random.next_u64(), *random.pick(&LossModel::ALL));
            let power_failure = Some(((session, io_index), loss));
            compare_two_runs(list, config, power_failure, counters).map_err(|failure| {
                with_context(format!(
                    "power failure in session {session} at I/O {io_index}: {failure}"
                ))
            })?;
        }
    }
    Ok(())
}

/// A power failure, as `((session, I/O index), (loss seed, loss model))`.
type PowerFailure = ((usize, u64), (u64, LossModel));

/// Runs the list twice and compares the runs. Returns the trace hash and I/O count of each session
/// (one open of the database).
fn compare_two_runs(
    list: &[Step],
    config: &Config,
    power_failure: Option<PowerFailure>,
    counters: &mut Counters,
) -> Result<Vec<(u64, u64)>, TestFailure> {
    let options = RunOptions {
        power_failure: power_failure.map(|(position, _)| position),
        ..RunOptions::default()
    };
    let (first, second) = (run_list(list, config, options)?, run_list(list, config, options)?);
    counters.record_checked(2);
    counters.record("operations", (first.output_hashes.len() + second.output_hashes.len()) as u64);
    counters.record("traces_compared", first.traces.len() as u64);
    if first.output_hashes != second.output_hashes {
        return Err("two runs with the same configuration returned different results".to_owned());
    }
    if let Some(session) = (0..first.traces.len().max(second.traces.len()))
        .find(|&session| first.traces.get(session) != second.traces.get(session))
    {
        return Err(format!(
            "the I/O trace of session {session} differs between runs: {:?} and {:?}",
            first.traces.get(session),
            second.traces.get(session)
        ));
    }
    if let (Some((_, loss)), Some(left), Some(right)) =
        (power_failure, &first.crashed_disk, &second.crashed_disk)
    {
        counters.record_fault("cut", 1);
        let left = recover(&left.after_power_cut(loss.0, loss.1), config)?;
        let right = recover(&right.after_power_cut(loss.0, loss.1), config)?;
        if left != right {
            return Err("two recoveries from the same power failure differ".to_owned());
        }
        counters.record("recoveries_compared", 1);
    }
    Ok(first.traces)
}

/// Opens a disk after a power failure, reads everything and closes the database. Returns the trace
/// hash, the I/O count and the contents.
fn recover(disk: &SimDisk, config: &Config) -> Result<(u64, u64, Vec<u8>), TestFailure> {
    let read = || {
        let db = open(disk, &config.options)?;
        let recovered = contents(&db)?;
        db.close()?;
        Ok(recovered)
    };
    let recovered =
        read().map_err(|error: treering_lsm::Error| format!("recovery failed: {error}"))?;
    Ok((disk.trace(), disk.io_count(), recovered))
}
