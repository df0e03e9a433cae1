//! Suite 5: injects a fault into every I/O call of every workload.
//!
//! Each workload runs once per combination of I/O call, fault kind and mode: the fault hits either
//! that call only, or that call and all later ones. The run continues for a random number of steps
//! after the fault, and every result is checked immediately. The fault is then cleared, and three
//! states are checked against the acknowledged writes: the database that is still open, the disk
//! after a process crash, and the disk after a power failure. The open database must also accept
//! writes again, unless the fault requires it to reject them.
//!
//! The suite is finite. Seeds are grouped into rounds, and a round covers up to 12 calls of every
//! workload with every fault kind:
//!
//! ```text
//! seed - 1 = ((variant * rounds + round) * kinds * 2 + kind * 2 + mode) * workloads + workload
//! stride = calls / CALLS_PER_CASE, rounded up
//! calls of a round: round, round + stride, round + 2 * stride, ...
//! ```

use crate::runner::{CaseStatus, Counters, Random, Suite, TestFailure};
use crate::workload::{
    BLOB_FLUSHES, BLOB_RELOCATIONS, CrashKind, FaultProbe, Injection, InjectionKind,
    PreparedWorkload, ScriptRunner, VARIANT_COUNT, WORKLOADS, check_reopened, count_blob_jobs,
    fault_count, workloads_of_variant,
};
use treering_lsm::file::name::FileKind;
use treering_lsm::io::sim::{Call, LossModel};

pub(super) const SUITE: Suite = Suite {
    number: 5,
    name: "io-error",
    guarantee: "An error in any I/O call is reported or safely tolerated; no acknowledged write is \
        lost and no read returns wrong data",
    unit: "runs",
    ci_cases: CASES_PER_ROUND,
    nightly_units: 280_000,
    required_counters: &[BLOB_FLUSHES, BLOB_RELOCATIONS, "blob_reads_hit", "blob_writes_hit"],
    parallel: true,
    run,
};

/// The maximum number of calls that one case fails, each in a separate run.
const CALLS_PER_CASE: usize = 12;
/// A run is considered hung once it makes this many times the calls of a fault-free run.
const HANG_FACTOR: usize = 50;
/// In half of the runs, at most this many steps execute between the fault and the crash.
const STEPS_AFTER_FAULT: usize = 12;
/// The number of distinct faults: each kind, both transient and persistent.
const FAULT_COUNT: u64 = InjectionKind::ALL.len() as u64 * 2;
const CASES_PER_ROUND: u64 = FAULT_COUNT * WORKLOADS.len() as u64;

fn stride(prepared: &PreparedWorkload) -> usize {
    prepared.trace.len().div_ceil(CALLS_PER_CASE)
}

/// The parameters that a seed encodes.
struct CaseParameters {
    prepared: &'static PreparedWorkload,
    kind: InjectionKind,
    once: bool,
    round: usize,
}

fn decode_seed(seed: u64) -> Result<Option<CaseParameters>, TestFailure> {
    let Some(mut index) = seed.checked_sub(1) else { return Ok(None) };
    let workload_count = WORKLOADS.len() as u64;
    for variant_number in 0..VARIANT_COUNT {
        let prepared_workloads = match workloads_of_variant(variant_number) {
            Err(failure) if index == 0 => return Err(failure),
            Err(_) => return Ok(None),
            Ok(prepared_workloads) => prepared_workloads,
        };
        let rounds = prepared_workloads.iter().map(stride).max().unwrap_or(0);
        let cases = rounds as u64 * CASES_PER_ROUND;
        if index >= cases {
            index -= cases;
            continue;
        }
        let fault = index / workload_count % FAULT_COUNT;
        return Ok(Some(CaseParameters {
            prepared: &prepared_workloads[(index % workload_count) as usize],
            kind: InjectionKind::ALL[(fault / 2) as usize],
            once: fault.is_multiple_of(2),
            round: (index / CASES_PER_ROUND) as usize,
        }));
    }
    Ok(None)
}

/// Returns the indexes of the calls in `round` to which `kind` applies. At any other call the fault
/// would have no effect, or the same effect as at the next applicable call.
fn call_indexes(
    prepared: &PreparedWorkload,
    kind: InjectionKind,
    round: usize,
) -> impl Iterator<Item = usize> {
    let stride = stride(prepared);
    // The longest workload sets the number of rounds, so shorter ones have empty rounds.
    let end = if round < stride { prepared.trace.len() } else { 0 };
    (round..end).step_by(stride).filter(move |&index| kind.applies_to(prepared.trace[index].0))
}

fn run(seed: u64, counters: &mut Counters) -> Result<CaseStatus, TestFailure> {
    let Some(CaseParameters { prepared, kind, once, round }) = decode_seed(seed)? else {
        return Ok(CaseStatus::Exhausted);
    };
    counters.record_max("max_workloads", WORKLOADS.len() as u64);
    // A workload is complete after the last case of its last round: every call has then been tested
    // with every fault kind.
    let last_case = (InjectionKind::ALL[InjectionKind::ALL.len() - 1], false, stride(prepared));
    counters.record("workloads_whole", u64::from((kind, once, round + 1) == last_case));
    counters.record_max(&format!("max_ios_{}", prepared.name), prepared.trace.len() as u64);
    for index in call_indexes(prepared, kind, round) {
        let fault = Injection { index: index as u64, kind, once };
        let mut random = Random::scrambled(seed ^ (index as u64) << 32);
        let (call, file) = prepared.trace[index];
        if let Some(FileKind::Blob(_)) = file {
            counters.record("blob_reads_hit", u64::from(call == Call::Read));
            counters.record("blob_writes_hit", u64::from(call == Call::Write));
        }
        let run = |counters: &mut Counters| run_with_fault(prepared, fault, &mut random, counters);
        count_blob_jobs(counters, run).map_err(|failure| {
            let mode = if once { "once" } else { "persistently" };
            format!(
                "{} {kind:?} {mode} at call {index} ({call:?} of {file:?}): {failure}",
                prepared.name
            )
        })?;
    }
    Ok(CaseStatus::Passed)
}

fn run_with_fault(
    prepared: &PreparedWorkload,
    fault: Injection,
    random: &mut Random,
    counters: &mut Counters,
) -> Result<(), TestFailure> {
    let (disk, tracker) = prepared.fresh_copy();
    let probe = FaultProbe::arm(&disk, Some(fault), prepared.trace.len() * HANG_FACTOR);
    prepared.restrict_disk(&disk);
    let mut runner = ScriptRunner::new(&disk, &probe, Some(fault), &prepared.options, tracker);
    // Stop early in some runs, because later steps can mask data loss. For example, a flush masks
    // writes that are missing from the WAL.
    let steps_after_fault = match random.one_in(2) {
        true => STEPS_AFTER_FAULT,
        false => prepared.steps.len(),
    };
    runner.run_limited(&prepared.steps, random.below(steps_after_fault as u64 + 1) as usize)?;
    let fault_count = fault_count(&disk);
    disk.clear_faults();
    let kill_image = disk.after_kill();
    let model = *random.pick(&LossModel::ALL);
    let power_cut_image = disk.after_power_cut(random.next_u64(), model);
    let tracker_at_crash = runner.tracker.clone();
    runner.check_after_faults(prepared.next_marker_number)?;
    let mut tracker = tracker_at_crash;
    tracker.copy_visibility_from(&runner.tracker);
    check_reopened(&kill_image, &prepared.options, &tracker, CrashKind::Kill, random.one_in(4))
        .map_err(|failure| format!("after a process crash: {failure}"))?;
    check_reopened(
        &power_cut_image,
        &prepared.options,
        &tracker,
        CrashKind::PowerCut,
        random.one_in(4),
    )
    .map_err(|failure| format!("after a power failure ({model:?}): {failure}"))?;
    if random.one_in(4) {
        let image = disk.after_power_cut(random.next_u64(), LossModel::DropAll);
        check_reopened(&image, &prepared.options, &runner.tracker, CrashKind::PowerCut, false)
            .map_err(|failure| {
                format!("after a power failure that followed the cleared fault: {failure}")
            })?;
    }
    match fault_count {
        0 => counters.record("without_effect", 1),
        _ => counters.record_checked(1),
    }
    counters.record_fault(fault.kind.name(), fault_count);
    counters.record("reported", runner.reported_errors);
    counters.record("runs_reporting", u64::from(runner.reported_errors > 0));
    for (reason, count) in &runner.tolerated_errors {
        counters.record("tolerated", *count);
        counters.record(&format!("tolerated_{reason}"), *count);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn seeds_cover_each_call_and_fault_exactly_once() {
        let mut covered = HashSet::new();
        let mut seed = 1;
        while let Some(CaseParameters { prepared, kind, once, round }) =
            decode_seed(seed).expect("fault-free run")
        {
            for index in call_indexes(prepared, kind, round) {
                let workload_id = std::ptr::from_ref(prepared) as usize;
                assert!(covered.insert((workload_id, kind.name(), once, index)), "seed {seed}");
            }
            seed += 1;
        }
        let fault_count =
            |call| InjectionKind::ALL.iter().filter(|kind| kind.applies_to(call)).count() * 2;
        let all_workloads = (0..VARIANT_COUNT).flat_map(|variant_number| {
            workloads_of_variant(variant_number).expect("fault-free run")
        });
        let calls = all_workloads.flat_map(|prepared| prepared.trace.iter());
        assert_eq!(covered.len(), calls.map(|(call, _)| fault_count(*call)).sum::<usize>());
        println!("{} faults in {} cases", covered.len(), seed - 1);
    }
}
