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

use crate::drive::{Random, Failure, Tally};
use crate::world::{
    Account, Kind, Player, Prepared, Probe, Promise, Scribe, Step, Strike, Touched, VARIANTS,
    WORKLOADS, check_reopened, variant,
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
    let syncs: Vec<usize> =
        (0..prepared.trace.len()).filter(|&at| makes_durable(prepared.trace[at].0)).collect();
    let index = syncs[(seed / workloads / VARIANTS) as usize % syncs.len()];
    let (call, place) = prepared.trace[index];
    let named =
        |failure| format!("{}, {call:?} of {place:?} at call {index}: {failure}", prepared.name);
    let (disk, account) = first_life(prepared, index, &mut random, tally).map_err(named)?;
    second_life(prepared, &disk, account, &mut random, tally).map_err(named)?;
    tally.checked(1);
    tally.note(&format!("failed_{}", word(place)), 1);
    tally.note_max(&format!("max_syncs_{}", prepared.name), syncs.len() as u64);
    Ok(())
}

fn makes_durable(call: Call) -> bool {
    matches!(call, Call::Sync | Call::WriteDurable | Call::SyncDirectory)
}

fn word(place: Touched) -> &'static str {
    match place {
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
fn first_life(
    prepared: &Prepared,
    index: usize,
    random: &mut Random,
    tally: &mut Tally,
) -> Result<(SimDisk, Account), Failure> {
    let (disk, account) = prepared.begin();
    let strike = Strike { index: index as u64, kind: Kind::Eio, once: true };
    let probe = Probe::arm(&disk, Some(strike), CALLS_MAX);
    prepared.limit(&disk);
    let after = (prepared.trace.len() - index) as u64;
    let cut = match random.below(4) {
        0 => Some(1),
        1 => Some(1 + random.below(after)),
        _ => None,
    };
    cut.into_iter().for_each(|later| disk.cut_power_at(index as u64 + later));
    let mut player = Player::new(&disk, &probe, Some(strike), &prepared.options, account);
    player.play(&prepared.steps)?;
    tally.fired("sync", probe.hit_count() as u64);
    tally.note("reported", player.reported);
    if disk.power_is_cut() {
        tally.fired("cut", 1);
        let model = *random.pick(&LossModel::ALL);
        let image = disk.after_power_cut(random.next_u64(), model);
        check_reopened(&image.after_kill(), &prepared.options, &player.account, Promise::Cut, true)
            .map_err(|failure| format!("after a power failure ({model:?}): {failure}"))?;
        // Writes that were acknowledged but not synced may be missing in the second run.
        return Ok((image, player.account.after_cut()));
    }
    disk.clear_faults();
    player.check_aftermath(prepared.next_number)?;
    match random.below(3) {
        0 => {
            player.play_step(&Step::Close)?;
            Ok((disk.clone(), player.account.clone()))
        }
        _ => Ok((disk.after_kill(), player.account.clone())),
    }
}

/// Reopens the database, writes until the power fails at a random call, and checks the result.
fn second_life(
    prepared: &Prepared,
    disk: &SimDisk,
    account: Account,
    random: &mut Random,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let mut scribe = Scribe::after(random.clone(), prepared.next_number + 1);
    for _ in 0..COMMITS {
        scribe.write_some(3);
        if scribe.random.one_in(5) {
            scribe.add(Step::Background(1));
        }
    }
    scribe.add(Step::Flush);
    let probe = Probe::arm(disk, None, CALLS_MAX);
    prepared.limit(disk);
    disk.cut_power_at(disk.io_count() + random.below(200));
    let mut player = Player::new(disk, &probe, None, &prepared.options, account);
    player.play(&scribe.take()).map_err(|failure| format!("second run: {failure}"))?;
    tally.fired("cut", u64::from(disk.power_is_cut()));
    let model = *random.pick(&LossModel::ALL);
    let image = disk.after_power_cut(random.next_u64(), model);
    check_reopened(&image, &prepared.options, &player.account, Promise::Cut, random.one_in(2))
        .map_err(|failure| format!("second run, after a power failure ({model:?}): {failure}"))
}
