//! Checks determinism by running the same list twice under the same configuration. Both runs must
//! issue identical I/O, including up to a power failure and during the recovery from it.

use super::beside::contents;
use super::list::Step;
use super::play::{Watch, play};
use super::setting::Setting;
use crate::drive::{Random, Failure, Tally};
use crate::world::open;
use treering_lsm::io::sim::{LossModel, SimDisk};

/// The number of configurations to check.
const SETTINGS: usize = 3;
/// The number of power failures per configuration.
const CUTS: usize = 2;

/// Checks a few random deterministic configurations, each with and without power failures.
pub(super) fn check(
    list: &[Step],
    settings: &[Setting],
    random: &mut Random,
    tally: &mut Tally,
) -> Result<(), Failure> {
    let possible: Vec<_> = settings.iter().filter(|setting| setting.is_deterministic()).collect();
    for _ in 0..SETTINGS {
        let setting = *random.pick(&possible);
        let place = |failure: Failure| format!("with configuration {setting:?}: {failure}");
        let lives = same(list, setting, None, tally).map_err(place)?;
        for _ in 0..CUTS {
            let life = random.below(lives.len() as u64) as usize;
            let index = random.below(lives[life].1);
            let loss = (random.next_u64(), *random.pick(&LossModel::ALL));
            let cut = Some(((life, index), loss));
            same(list, setting, cut, tally)
                .map_err(|failure| place(format!("power failure in session {life} at I/O {index}: {failure}")))?;
        }
    }
    Ok(())
}

/// A power failure, as `((session, I/O index), (loss seed, loss model))`.
type Cut = ((usize, u64), (u64, LossModel));

/// Runs the list twice and compares the runs. Returns the trace hash and I/O count of each session
/// (one open of the database).
fn same(
    list: &[Step],
    setting: &Setting,
    cut: Option<Cut>,
    tally: &mut Tally,
) -> Result<Vec<(u64, u64)>, Failure> {
    let watch = Watch { cut: cut.map(|(at, _)| at), ..Watch::default() };
    let (one, two) = (play(list, setting, watch)?, play(list, setting, watch)?);
    tally.checked(2);
    tally.note("operations", (one.lines.len() + two.lines.len()) as u64);
    tally.note("traces_compared", one.traces.len() as u64);
    if one.lines != two.lines {
        return Err("two runs with the same configuration returned different results".to_owned());
    }
    if let Some(life) = (0..one.traces.len().max(two.traces.len()))
        .find(|&life| one.traces.get(life) != two.traces.get(life))
    {
        return Err(format!(
            "the I/O trace of session {life} differs between runs: {:?} and {:?}",
            one.traces.get(life),
            two.traces.get(life)
        ));
    }
    if let (Some((_, loss)), Some(left), Some(right)) = (cut, &one.dead, &two.dead) {
        tally.fired("cut", 1);
        let left = recover(&left.after_power_cut(loss.0, loss.1), setting)?;
        let right = recover(&right.after_power_cut(loss.0, loss.1), setting)?;
        if left != right {
            return Err("two recoveries from the same power failure differ".to_owned());
        }
        tally.note("recoveries_compared", 1);
    }
    Ok(one.traces)
}

/// Opens a disk after a power failure, reads everything and closes the database. Returns the trace
/// hash, the I/O count and the contents.
fn recover(disk: &SimDisk, setting: &Setting) -> Result<(u64, u64, Vec<u8>), Failure> {
    let read = || {
        let db = open(disk, &setting.options)?;
        let all = contents(&db)?;
        db.close()?;
        Ok(all)
    };
    let all = read().map_err(|error: treering_lsm::Error| format!("recovery failed: {error}"))?;
    Ok((disk.trace(), disk.io_count(), all))
}
