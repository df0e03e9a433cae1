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

use crate::drive::{Case, Random, Failure, Row, Tally};
use crate::world::{
    Kind, Player, Prepared, Probe, Promise, Strike, VARIANTS, WORKLOADS, check_reopened, struck,
    variant,
};
use treering_lsm::io::sim::LossModel;

pub(super) const ROW: Row = Row {
    number: 5,
    name: "io-error",
    promise: "An error in any I/O call is reported or safely tolerated; no acknowledged write is lost and no read returns wrong data",
    unit: "runs",
    ci_cases: CASES_A_ROUND,
    nightly: 280_000,
    parallel: true,
    run,
};

/// The maximum number of calls that one case fails, each in a separate run.
const CALLS_A_CASE: usize = 12;
/// A run is considered hung once it makes this many times the calls of a fault-free run.
const HANG_FACTOR: usize = 50;
/// In half of the runs, at most this many steps execute between the fault and the crash.
const STEPS_BEYOND: usize = 12;
/// The number of distinct faults: each kind, both transient and persistent.
const STRIKES: u64 = Kind::ALL.len() as u64 * 2;
const CASES_A_ROUND: u64 = STRIKES * WORKLOADS.len() as u64;

fn stride(prepared: &Prepared) -> usize {
    prepared.trace.len().div_ceil(CALLS_A_CASE)
}

/// The parameters that a seed encodes.
struct Place {
    prepared: &'static Prepared,
    kind: Kind,
    once: bool,
    round: usize,
}

fn place(seed: u64) -> Result<Option<Place>, Failure> {
    let Some(mut index) = seed.checked_sub(1) else { return Ok(None) };
    let workloads = WORKLOADS.len() as u64;
    for number in 0..VARIANTS {
        let all = match variant(number) {
            Err(failure) if index == 0 => return Err(failure),
            Err(_) => return Ok(None),
            Ok(all) => all,
        };
        let rounds = all.iter().map(stride).max().unwrap_or(0);
        let cases = rounds as u64 * CASES_A_ROUND;
        if index >= cases {
            index -= cases;
            continue;
        }
        let strike = index / workloads % STRIKES;
        return Ok(Some(Place {
            prepared: &all[(index % workloads) as usize],
            kind: Kind::ALL[(strike / 2) as usize],
            once: strike.is_multiple_of(2),
            round: (index / CASES_A_ROUND) as usize,
        }));
    }
    Ok(None)
}

/// Returns the indexes of the calls in `round` to which `kind` applies. At any other call the fault
/// would have no effect, or the same effect as at the next applicable call.
fn indices(prepared: &Prepared, kind: Kind, round: usize) -> impl Iterator<Item = usize> {
    let stride = stride(prepared);
    // The longest workload sets the number of rounds, so shorter ones have empty rounds.
    let end = if round < stride { prepared.trace.len() } else { 0 };
    (round..end).step_by(stride).filter(move |&index| kind.meets(prepared.trace[index].0))
}

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let Some(Place { prepared, kind, once, round }) = place(seed)? else {
        return Ok(Case::Exhausted);
    };
    tally.note_max("max_workloads", WORKLOADS.len() as u64);
    // A workload is complete after the last case of its last round: every call has then been tested
    // with every fault kind.
    let last = (Kind::ALL[Kind::ALL.len() - 1], false, stride(prepared));
    tally.note("workloads_whole", u64::from((kind, once, round + 1) == last));
    tally.note_max(&format!("max_ios_{}", prepared.name), prepared.trace.len() as u64);
    for index in indices(prepared, kind, round) {
        let strike = Strike { index: index as u64, kind, once };
        let mut random = Random::scrambled(seed ^ (index as u64) << 32);
        strike_once(prepared, strike, &mut random, tally).map_err(|failure| {
            let (call, file) = prepared.trace[index];
            let when = if once { "once" } else { "persistently" };
            format!(
                "{} {kind:?} {when} at call {index} ({call:?} of {file:?}): {failure}",
                prepared.name
            )
        })?;
    }
    Ok(Case::Done)
}

fn strike_once(
    prepared: &Prepared,
    strike: Strike,
    random: &mut Random,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let (disk, account) = prepared.begin();
    let probe = Probe::arm(&disk, Some(strike), prepared.trace.len() * HANG_FACTOR);
    prepared.limit(&disk);
    let mut player = Player::new(&disk, &probe, Some(strike), &prepared.options, account);
    // Stop early in some runs, because later steps can mask data loss. For example, a flush masks
    // writes that are missing from the WAL.
    let beyond = match random.one_in(2) {
        true => STEPS_BEYOND,
        false => prepared.steps.len(),
    };
    player.play_beyond(&prepared.steps, random.below(beyond as u64 + 1) as usize)?;
    let fired = struck(&disk);
    disk.clear_faults();
    let killed = disk.after_kill();
    let model = *random.pick(&LossModel::ALL);
    let cut = disk.after_power_cut(random.next_u64(), model);
    let before = player.account.clone();
    player.check_aftermath(prepared.next_number)?;
    let mut account = before;
    account.adopt_shown(&player.account);
    check_reopened(&killed, &prepared.options, &account, Promise::Kill, random.one_in(4))
        .map_err(|failure| format!("after a process crash: {failure}"))?;
    check_reopened(&cut, &prepared.options, &account, Promise::Cut, random.one_in(4))
        .map_err(|failure| format!("after a power failure ({model:?}): {failure}"))?;
    if random.one_in(4) {
        let image = disk.after_power_cut(random.next_u64(), LossModel::DropAll);
        check_reopened(&image, &prepared.options, &player.account, Promise::Cut, false)
            .map_err(|failure| format!("after a power failure that followed the cleared fault: {failure}"))?;
    }
    match fired {
        0 => tally.note("without_effect", 1),
        _ => tally.checked(1),
    }
    tally.fired(strike.kind.name(), fired);
    tally.note("reported", player.reported);
    tally.note("runs_reporting", u64::from(player.reported > 0));
    for (reason, count) in &player.tolerated {
        tally.note("tolerated", *count);
        tally.note(&format!("tolerated_{reason}"), *count);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn every_call_of_every_workload_is_struck_in_every_way_exactly_once() {
        let mut seen = HashSet::new();
        let mut seed = 1;
        while let Some(Place { prepared, kind, once, round }) = place(seed).expect("fault-free run")
        {
            for index in indices(prepared, kind, round) {
                let which = std::ptr::from_ref(prepared) as usize;
                assert!(seen.insert((which, kind.name(), once, index)), "seed {seed}");
            }
            seed += 1;
        }
        let ways = |call| Kind::ALL.iter().filter(|kind| kind.meets(call)).count() * 2;
        let all = (0..VARIANTS).flat_map(|number| variant(number).expect("fault-free run"));
        let calls = all.flat_map(|prepared| prepared.trace.iter());
        assert_eq!(seen.len(), calls.map(|(call, _)| ways(*call)).sum::<usize>());
        println!("{} faults in {} cases", seen.len(), seed - 1);
    }
}
