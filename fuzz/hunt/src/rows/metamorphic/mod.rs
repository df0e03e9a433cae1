//! Suite 10: metamorphic testing. One list of operations must give the same results under every
//! configuration, and running it twice under one configuration must give the same I/O trace.
//!
//! Each case generates one list and runs it on about 70 databases. The list contains every kind of
//! operation that changes the visible data. A configuration varies everything that must not change
//! it:
//! - Options, both fixed and random, including a TTL that never elapses and a compaction filter
//!   that keeps every entry.
//! - Extra flushes, compactions, guard key changes, clean closes and process crashes.
//! - Checkpoints, each of which must equal the database.
//! - The simulated disk or real files.
//!
//! The output of each step is hashed and compared. A list that shows a difference is reduced to a
//! shorter one before it is reported.

mod acts;
mod beside;
mod list;
mod play;
mod reduce;
mod setting;
mod told;
mod twice;

use crate::drive::{Case, Random, Failure, Row, Tally};
use list::{Step, make_list};
use play::{Outcome, Watch, play};
use reduce::reduce;
use setting::{Body, Setting};
use treering_lsm::{Environment, IoChoice};

pub(super) const ROW: Row = Row {
    number: 10,
    name: "metamorphic",
    promise: "Results do not depend on options, background work or restarts, and the same seed produces the same I/O trace",
    unit: "databases",
    ci_cases: 2,
    nightly: 65_000,
    parallel: true,
    run,
};

/// The number of random configurations, in addition to the fixed ones.
const DRAWN: usize = 24;
/// A reduced list is printed if it is shorter than this.
const PRINTED_MAX: usize = 30;
/// The maximum number of bytes printed from the output of a step.
const ANSWER_MAX: usize = 300;

fn run(seed: u64, tally: &mut Tally) -> Result<Case, Failure> {
    let mut random = Random::scrambled(seed);
    let list = make_list(&mut random);
    let mut settings = setting::fixed();
    settings.extend((0..DRAWN).map(|_| setting::draw(&mut random)));
    let first = &settings[0];
    let expected = play(&list, first, Watch::default())
        .map_err(|failure| format!("with configuration {first:?}: {failure}"))?;
    tally.checked(1);
    for setting in settings[1..].iter().filter(|setting| is_due(setting, seed)) {
        if !is_possible(setting) {
            tally.note("refused_by_the_machine", 1);
            continue;
        }
        let outcome = play(&list, setting, Watch::default());
        if outcome.as_ref().map_or(true, |outcome| outcome.lines != expected.lines) {
            return Err(report(&list, first, setting));
        }
        let outcome = outcome?;
        tally.checked(1);
        tally.note("operations", list.len() as u64);
        let differently = outcome.behaviour != expected.behaviour;
        tally.fired("worked_differently", u64::from(differently));
        tally.note("lives", outcome.traces.len() as u64);
        tally.note("databases_on_files", u64::from(matches!(setting.body, Body::Files(_))));
        tally.note("databases_with_threads", u64::from(!setting.is_deterministic()));
    }
    twice::check(&list, &settings, &mut random, tally)?;
    Ok(Case::Done)
}

/// Returns true if the case with this seed runs the configuration. Real files are slow, so each
/// case uses only one of the two I/O backends.
fn is_due(setting: &Setting, seed: u64) -> bool {
    match setting.body {
        Body::Files(IoChoice::Posix) => seed.is_multiple_of(2),
        Body::Files(_) => !seed.is_multiple_of(2),
        Body::Sim | Body::SimThreads => true,
    }
}

/// Returns false if this machine does not support the configuration's I/O backend.
fn is_possible(setting: &Setting) -> bool {
    match setting.body {
        Body::Files(choice) => Environment::system(choice).is_ok(),
        Body::Sim | Body::SimThreads => true,
    }
}

/// Runs `list` under both configurations and describes the first difference or error, if any.
fn disagreement(list: &[Step], a: &Setting, b: &Setting) -> Option<String> {
    let both = [a, b].map(|setting| play(list, setting, Watch::default()));
    let [Ok(left), Ok(right)] = both else {
        let why = both.into_iter().filter_map(Result::err).collect::<Vec<_>>();
        return Some(why.join("; "));
    };
    let line = first_difference(&left, &right)?;
    let answer = |setting: &Setting| {
        let watch = Watch { line: Some(line), ..Watch::default() };
        let mut text = play(list, setting, watch).ok()?.watched?;
        text.truncate(ANSWER_MAX);
        Some(text)
    };
    let operation = &list[line].operation;
    Some(format!("step {line} ({operation}): {:?} and {:?}", answer(a), answer(b)))
}

fn first_difference(a: &Outcome, b: &Outcome) -> Option<usize> {
    a.lines.iter().zip(&b.lines).position(|(left, right)| left != right)
}

/// Builds the failure message: the first difference, the reduced list and both configurations.
fn report(list: &[Step], a: &Setting, b: &Setting) -> Failure {
    let Some(found) = disagreement(list, a, b) else {
        return format!(
            "{:?} differed from {:?}, but not in a rerun; the cause is probably thread timing\n{b:?}",
            b.name, a.name
        );
    };
    let reduced = reduce(list.to_vec(), |list| disagreement(list, a, b).is_some());
    let left = disagreement(&reduced, a, b).unwrap_or_default();
    let mut text = format!(
        "{:?} and {:?} differ at {found}\nreduced from {} operations to {}: {left}\n",
        a.name,
        b.name,
        list.len(),
        reduced.len()
    );
    if reduced.len() < PRINTED_MAX {
        for Step { id, operation } in &reduced {
            text.push_str(&format!("  {id}: {operation}\n"));
        }
    }
    text + &format!("{a:?}\n{b:?}")
}

#[cfg(test)]
mod tests {
    use super::setting::End;
    use super::*;
    use treering_lsm::Durability;

    #[test]
    fn a_setting_that_loses_writes_is_told_and_the_list_reduced() {
        let list = make_list(&mut Random::scrambled(3));
        let honest = setting::fixed().swap_remove(0);
        let mut losing = honest.clone();
        losing.options.durability = Durability::None;
        losing.ends = vec![End::Kill];
        let text = report(&list, &honest, &losing);
        assert!(text.contains("differ at step") && text.contains("reduced from"), "{text}");
    }

    #[test]
    fn fixed_settings_have_names_of_their_own() {
        let settings = setting::fixed();
        let mut names: Vec<&str> = settings.iter().map(|setting| &setting.name[..]).collect();
        names.sort_unstable();
        names.dedup();
        assert!(names.len() == settings.len() && names.len() >= 30);
    }
}
