//! Decides which of the drawn faults are injected, and when a run has had enough.

use crate::Arguments;
use crate::inject::Injector;
use crate::load::Load;
use crate::schedule::{Round, draw_rounds, draw_trials, name, round_kinds};
use crate::system::Result;
use std::time::Duration;
use treering_random::Random;

/// After its time is up, a run draws up to this many more cycles for faults that have not fired, or
/// while too few operations have succeeded.
const EXTRA_CYCLE_COUNT_MAX: u32 = 4;

pub(crate) struct Pacer<'a> {
    pub(crate) arguments: &'a Arguments,
    pub(crate) load: &'a Load,
    pub(crate) deadline: Duration,
    pub(crate) random: &'a mut Random,
}

impl Pacer<'_> {
    /// Runs each trial until it has fired. With `fills_time`, repeats them until the deadline.
    pub(crate) fn run_trials(
        &mut self,
        injector: &mut Injector<'_>,
        fills_time: bool,
    ) -> Result<()> {
        let (kinds, mut extra_cycle_count) = (self.arguments.kinds(), 0);
        while extra_cycle_count < EXTRA_CYCLE_COUNT_MAX {
            extra_cycle_count += u32::from(!fills_time || self.is_late());
            for trial in
                draw_trials(self.random).into_iter().filter(|it| kinds.contains(&it.name()))
            {
                if !injector.tally.has_fired(&trial.name()) || fills_time && self.needs_more() {
                    injector.run_trial(trial)?;
                    if self.has_caught_bug() {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Runs rounds until the deadline, and then those with a fault that has not fired.
    pub(crate) fn run_rounds(&mut self, injector: &mut Injector<'_>) -> Result<()> {
        let (kinds, mut extra_cycle_count) = (self.arguments.kinds(), 0);
        while extra_cycle_count < EXTRA_CYCLE_COUNT_MAX && !kinds.is_disjoint(&round_kinds()) {
            extra_cycle_count += u32::from(self.is_late());
            let rounds = draw_rounds(self.random).into_iter().map(|it| it.restricted(&kinds));
            for round in rounds.filter(|it| it.names().next().is_some()) {
                if self.has_caught_bug() {
                    return Ok(());
                }
                if self.is_late() && round.change.is_some() {
                    // A change counts only when it is complete.
                    injector.finish_change()?;
                }
                let is_new = round.names().any(|name| !injector.tally.has_fired(&name));
                if self.needs_more() {
                    injector.run_round(round)?;
                } else if is_new && !self.arguments.quick {
                    // A change can take a minute, so it is not repeated for another fault's sake.
                    let change = round.change.filter(|it| !injector.tally.has_fired(&name(it)));
                    injector.run_round(Round { change, ..round })?;
                }
            }
        }
        Ok(())
    }

    fn is_late(&self) -> bool {
        self.load.dispatcher.now() > self.deadline
    }

    /// Returns true if time is left, or too few operations have succeeded.
    fn needs_more(&self) -> bool {
        !self.is_late() || !self.load.count().gaps.is_empty()
    }

    pub(crate) fn has_caught_bug(&self) -> bool {
        self.arguments.bug.is_some() && !self.load.check().violations.is_empty()
    }
}
