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

use crate::runner::{Failure, Random, Tally};
use crate::workload::{
    CommitTracker, CrashKind, FaultProbe, Injection, InjectionKind, PreparedWorkload,
    ScriptBuilder, ScriptRunner, Step, TargetFile, VARIANTS, WORKLOADS, check_reopened, variant,
};
use treering_lsm::file::name::FileKind;
use treering_lsm::io::sim::{Call, LossModel, SimDisk};

/// A run is considered hung after this many I/O calls.
const CALLS_MAX: usize = 100_000;
/// The number of commits in the second run.
const COMMITS: usize = 40;

pub(super) fn run(seed: u64, tally: &mut Tally) -> Result<(), Failure> {
    let mut random = Random::scrambled(seed);
    let workloads = WORKLOADS.len() as u64;
    let prepared = &variant(seed / workloads % VARIANTS)?[(seed % workloads) as usize];
    let syncs: Vec<usize> = (0..prepared.trace.len())
        .filter(|&call_index| makes_durable(prepared.trace[call_index].0))
        .collect();
    let index = syncs[(seed / workloads / VARIANTS) as usize % syncs.len()];
    let (call, file) = prepared.trace[index];
    let with_context =
        |failure| format!("{}, {call:?} of {file:?} at call {index}: {failure}", prepared.name);
    let (disk, account) = first_run(prepared, index, &mut random, tally).map_err(with_context)?;
    second_run(prepared, &disk, account, &mut random, tally).map_err(with_context)?;
    tally.checked(1);
    tally.record(&format!("failed_{}", file_label(file)), 1);
    tally.record_max(&format!("max_syncs_{}", prepared.name), syncs.len() as u64);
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
    tally: &mut Tally,
) -> Result<(SimDisk, CommitTracker), Failure> {
    let (disk, account) = prepared.fresh_copy();
    let fault = Injection { index: index as u64, kind: InjectionKind::Eio, once: true };
    let probe = FaultProbe::arm(&disk, Some(fault), CALLS_MAX);
    prepared.restrict_disk(&disk);
    let calls_left = (prepared.trace.len() - index) as u64;
    let cut = match random.below(4) {
        0 => Some(1),
        1 => Some(1 + random.below(calls_left)),
        _ => None,
    };
    cut.into_iter().for_each(|delay| disk.cut_power_at(index as u64 + delay));
    let mut player = ScriptRunner::new(&disk, &probe, Some(fault), &prepared.options, account);
    player.run(&prepared.steps)?;
    tally.fired("sync", probe.injected_count() as u64);
    tally.record("reported", player.reported);
    if disk.power_is_cut() {
        tally.fired("cut", 1);
        let model = *random.pick(&LossModel::ALL);
        let image = disk.after_power_cut(random.next_u64(), model);
        check_reopened(
            &image.after_kill(),
            &prepared.options,
            &player.tracker,
            CrashKind::PowerCut,
            /* recover_twice */ true,
        )
        .map_err(|failure| format!("after a power failure ({model:?}): {failure}"))?;
        // Writes that were acknowledged but not synced may be missing in the second run.
        return Ok((image, player.tracker.after_power_cut()));
    }
    disk.clear_faults();
    player.check_after_faults(prepared.next_number)?;
    match random.below(3) {
        0 => {
            player.run_step(&Step::Close)?;
            Ok((disk.clone(), player.tracker.clone()))
        }
        _ => Ok((disk.after_kill(), player.tracker.clone())),
    }
}

/// Reopens the database, writes until the power fails at a random call, and checks the result.
fn second_run(
    prepared: &PreparedWorkload,
    disk: &SimDisk,
    account: CommitTracker,
    random: &mut Random,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let mut builder = ScriptBuilder::starting_at(random.clone(), prepared.next_number + 1);
    for _ in 0..COMMITS {
        builder.write_small(3);
        if builder.random.one_in(5) {
            builder.add(Step::Background(1));
        }
    }
    builder.add(Step::Flush);
    let probe = FaultProbe::arm(disk, None, CALLS_MAX);
    prepared.restrict_disk(disk);
    disk.cut_power_at(disk.io_count() + random.below(200));
    let mut player = ScriptRunner::new(disk, &probe, None, &prepared.options, account);
    player.run(&builder.take()).map_err(|failure| format!("second run: {failure}"))?;
    tally.fired("cut", u64::from(disk.power_is_cut()));
    let model = *random.pick(&LossModel::ALL);
    let image = disk.after_power_cut(random.next_u64(), model);
    check_reopened(
        &image,
        &prepared.options,
        &player.tracker,
        CrashKind::PowerCut,
        random.one_in(2),
    )
    .map_err(|failure| format!("second run, after a power failure ({model:?}): {failure}"))
}
