//! Sync failures on the simulated disk. Each case fails one file sync, durable write or directory
//! sync of a workload, and successive seeds cover all of them.
//!
//! ```text
//! first run:   workload ─ sync fails ─ workload continues ─┬─ power failure, now or later
//!                                                          ├─ process crash
//!                                                          └─ clean close
//! second run:  open ─ more writes ─ power failure ─ open, check
//! ```
//! After a process crash or a close, the second run can read data that the first run failed to
//! sync. Any data that is visible once the database has reopened must survive the power failure.

use crate::runner::{Counters, Random, TestFailure};
use crate::workload::{
    CommitTracker, CrashKind, FaultProbe, Injection, InjectionKind, PreparedWorkload,
    ScriptBuilder, ScriptRunner, Step, TargetFile, VARIANT_COUNT, WORKLOADS, check_reopened,
    count_blob_jobs, workloads_of_variant,
};
use treering_lsm::file::name::FileKind;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};

/// A run is considered hung after this many I/O calls.
const CALLS_MAX: usize = 100_000;
/// The number of commits in the second run.
const SECOND_RUN_COMMITS: usize = 40;

pub(super) fn run(seed: u64, counters: &mut Counters) -> Result<(), TestFailure> {
    let mut random = Random::scrambled(seed);
    let workload_count = WORKLOADS.len() as u64;
    let prepared = &workloads_of_variant(seed / workload_count % VARIANT_COUNT)?
        [(seed % workload_count) as usize];
    let sync_indexes: Vec<usize> = (0..prepared.trace.len())
        .filter(|&call_index| makes_durable(prepared.trace[call_index].0))
        .collect();
    let index = sync_indexes[(seed / workload_count / VARIANT_COUNT) as usize % sync_indexes.len()];
    let (call, file) = prepared.trace[index];
    let with_context =
        |failure| format!("{}, {call:?} of {file:?} at call {index}: {failure}", prepared.name);
    let (disk, tracker) =
        count_blob_jobs(counters, |counters| first_run(prepared, index, &mut random, counters))
            .map_err(with_context)?;
    second_run(prepared, &disk, tracker, &mut random, counters).map_err(with_context)?;
    counters.record_checked(1);
    counters.record(&format!("failed_{}", file_label(file)), 1);
    counters.record_max(&format!("max_syncs_{}", prepared.name), sync_indexes.len() as u64);
    Ok(())
}

fn makes_durable(call: Call) -> bool {
    matches!(call, Call::Sync | Call::WriteDurable | Call::SyncDirectory)
}

fn file_label(file: TargetFile) -> &'static str {
    match file {
        Some(FileKind::Wal(_)) => "log",
        Some(FileKind::Manifest(_)) => "manifest",
        Some(FileKind::Table(_)) => "table",
        Some(FileKind::Blob(_)) => "blob",
        Some(FileKind::Temporary) => "current",
        Some(_) => "other",
        None => "directory",
    }
}

/// Runs the workload with the sync at call `index` failing, until the power fails or the workload
/// ends. Returns the disk for the second run and its expected state.
fn first_run(
    prepared: &PreparedWorkload,
    index: usize,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(SimDisk, CommitTracker), TestFailure> {
    let (disk, tracker) = prepared.fresh_copy();
    let fault = Injection { index: index as u64, kind: InjectionKind::Eio, once: true };
    let probe = FaultProbe::arm(&disk, Some(fault), CALLS_MAX);
    prepared.restrict_disk(&disk);
    let remaining_calls = (prepared.trace.len() - index) as u64;
    let cut_delay = match random.below(4) {
        0 => Some(1),
        1 => Some(1 + random.below(remaining_calls)),
        _ => None,
    };
    cut_delay.into_iter().for_each(|delay| disk.cut_power_at(index as u64 + delay));
    let mut runner = ScriptRunner::new(&disk, &probe, Some(fault), &prepared.options, tracker);
    runner.run(&prepared.steps)?;
    counters.record_fault("sync", probe.injected_count() as u64);
    counters.record("reported", runner.reported_errors);
    if disk.power_is_cut() {
        counters.record_fault("cut", 1);
        let model = *random.pick(&LossModel::ALL);
        let image = disk.after_power_cut(random.next_u64(), model);
        check_reopened(
            &image.after_kill(),
            &prepared.options,
            &runner.tracker,
            CrashKind::PowerCut,
            /* recover_twice */ true,
        )
        .map_err(|failure| format!("after a power failure ({model:?}): {failure}"))?;
        // Writes that were acknowledged but not synced may be missing in the second run.
        return Ok((image, runner.tracker.after_power_cut()));
    }
    disk.clear_faults();
    runner.check_after_faults(prepared.next_marker_number)?;
    match random.below(3) {
        0 => {
            runner.run_step(&Step::Close)?;
            Ok((disk.clone(), runner.tracker.clone()))
        }
        _ => Ok((disk.after_kill(), runner.tracker.clone())),
    }
}

/// Reopens the database, writes until the power fails at a random call, and checks the result.
fn second_run(
    prepared: &PreparedWorkload,
    disk: &SimDisk,
    tracker: CommitTracker,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let mut builder = ScriptBuilder::starting_at(random.clone(), prepared.next_marker_number + 1);
    for _ in 0..SECOND_RUN_COMMITS {
        builder.write_small(3);
        if builder.random.one_in(5) {
            builder.add(Step::Background(1));
        }
    }
    builder.add(Step::Flush);
    let probe = FaultProbe::arm(disk, None, CALLS_MAX);
    prepared.restrict_disk(disk);
    disk.cut_power_at(disk.io_count() + random.below(200));
    let mut runner = ScriptRunner::new(disk, &probe, None, &prepared.options, tracker);
    runner.run(&builder.take_steps()).map_err(|failure| format!("second run: {failure}"))?;
    counters.record_fault("cut", u64::from(disk.power_is_cut()));
    let model = *random.pick(&LossModel::ALL);
    let image = disk.after_power_cut(random.next_u64(), model);
    check_reopened(
        &image,
        &prepared.options,
        &runner.tracker,
        CrashKind::PowerCut,
        random.one_in(2),
    )
    .map_err(|failure| format!("second run, after a power failure ({model:?}): {failure}"))
}
