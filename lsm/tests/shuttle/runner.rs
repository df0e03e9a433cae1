//! Runs each scenario under many schedules and counts the failures.

use shuttle::scheduler::{PctScheduler, RandomScheduler};
use shuttle::{Config, FailurePersistence, MaxSteps, Runner};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A concurrent test whose assertions must hold under every schedule.
#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    pub run: fn(),
}

const SCHEDULES: u64 = 4000;
/// The PCT bug depth: the number of priority change points in a schedule, plus 1.
const PCT_DEPTH: usize = 4;
/// The stack size per thread. The engine keeps sort arrays and block builders on the stack.
const STACK_BYTES: usize = 512 << 10;
/// A schedule with more steps than this is treated as a livelock.
const STEPS_MAX: usize = 300_000;

fn config() -> Config {
    let mut config = Config::new();
    config.stack_size = STACK_BYTES;
    config.max_steps = MaxSteps::FailAfter(STEPS_MAX);
    config.failure_persistence = FailurePersistence::Print;
    config
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("the variable must be a number"))
}

/// Runs the scenarios that the environment selects. Exits with status 1 if any schedule fails.
pub fn run(scenarios: &[Scenario]) {
    let only = std::env::var("TREERING_WORLD").ok();
    let chosen: Vec<Scenario> = scenarios
        .iter()
        .filter(|scenario| only.as_ref().is_none_or(|name| name == scenario.name))
        .copied()
        .collect();
    assert!(
        !chosen.is_empty(),
        "TREERING_WORLD must be one of {:?}",
        scenarios.iter().map(|scenario| scenario.name).collect::<Vec<_>>()
    );
    if let Ok(schedule) = std::env::var("TREERING_SCHEDULE") {
        assert!(only.is_some(), "set TREERING_WORLD to the scenario to replay");
        let run = chosen[0].run;
        let scheduler = shuttle::scheduler::ReplayScheduler::new_from_encoded(schedule.trim());
        Runner::new(scheduler, config()).run(run);
        println!("schedules=1 bad=0");
        return;
    }
    let total = env_number("TREERING_SCHEDULES").unwrap_or(SCHEDULES);
    let seed = env_number("TREERING_SEED").unwrap_or(1);
    let (mut done, mut bad) = (0, 0);
    for (index, scenario) in chosen.iter().enumerate() {
        // Divide the schedules evenly, so that the shares add up to exactly `total`.
        let end = total * (index as u64 + 1) / chosen.len() as u64;
        let share = end - total * index as u64 / chosen.len() as u64;
        let half = share / 2;
        let started = std::time::Instant::now();
        for (kind, count) in [("random", share - half), ("pct", half)] {
            let (ran, failed) = run_schedules(scenario, kind, seed, count);
            done += ran;
            bad += u64::from(failed);
        }
        eprintln!("{}: {share} schedules, {:.1} s", scenario.name, started.elapsed().as_secs_f64());
    }
    println!("schedules={done} bad={bad}");
    if bad > 0 {
        std::process::exit(1);
    }
}

/// Runs `count` schedules of one kind, stopping at the first failure. Returns the number of
/// schedules run and whether one failed.
fn run_schedules(scenario: &Scenario, kind: &str, seed: u64, count: u64) -> (u64, bool) {
    if count == 0 {
        return (0, false);
    }
    let ran = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&ran);
    let run = scenario.run;
    let body = move || {
        counter.fetch_add(1, Ordering::Relaxed);
        run();
    };
    let result = catch_unwind(AssertUnwindSafe(|| match kind {
        "random" => {
            Runner::new(RandomScheduler::new_from_seed(seed, count as usize), config()).run(body)
        }
        _ => Runner::new(PctScheduler::new_from_seed(seed, PCT_DEPTH, count as usize), config())
            .run(body),
    }));
    let failed = result.is_err();
    if failed {
        eprintln!(
            "scenario {} failed at {kind} schedule {} of seed {seed}; to replay it, set \
             TREERING_WORLD={} and set TREERING_SCHEDULE to the schedule printed above",
            scenario.name,
            ran.load(Ordering::Relaxed),
            scenario.name
        );
    }
    (ran.load(Ordering::Relaxed), failed)
}
