//! A simulated day of varying load. To print the figures:
//!
//! ```text
//! cargo test -p treering-replication --test integration autoscale::day -- --nocapture
//! ```

use super::model::{Model, config};
use std::f64::consts::TAU;
use treering_random::Random;
use treering_replication::autoscale::Config;

const DAY_S: u64 = 24 * 3600;
const TICK_S: u64 = 10;
const SEED_COUNT: u64 = 5;
/// The trend changes direction at noon, and at the start and the end of the evening surge.
const TREND_REVERSAL_COUNT: usize = 3;

/// Returns the load without noise and bursts, relative to the peak at noon. It is 35% at midnight,
/// and rises by 60% for 45 minutes at 19:00.
fn trend(time_s: u64) -> f64 {
    let wave = 0.675 - 0.325 * (TAU * time_s as f64 / DAY_S as f64).cos();
    wave * if (19 * 3600..19 * 3600 + 2700).contains(&time_s) { 1.6 } else { 1.0 }
}

#[derive(Debug, Default)]
struct Day {
    node_count_min: usize,
    node_count_max: usize,
    step_count: usize,
    /// Changes of direction between consecutive steps. A cancelled drain counts as growth.
    reversal_count: usize,
    /// The time in which the trend exceeded the capacity of the nodes.
    overloaded_s: u64,
    /// Machine time, relative to a cluster that is always exactly at the target.
    cost: f64,
}

impl Day {
    /// A flap is a change of direction that the trend does not have.
    fn flap_count(&self) -> usize {
        self.reversal_count.saturating_sub(TREND_REVERSAL_COUNT)
    }
}

/// Simulates a day whose peak needs `peak_count` nodes at the target utilization.
fn simulate(peak_count: usize, seed: u64, config: Config) -> Day {
    let mut random = Random::scrambled(seed * 1000 + peak_count as u64);
    let mut uniform = || random.below(1 << 20) as f64 / f64::from(1 << 20);
    let target = f64::from(config.target_percent) / 100.0;
    let mut model = Model::new((trend(0) * peak_count as f64).ceil() as usize, config);
    let (mut drift, mut burst, mut burst_end_s) = (0.0, 1.0, 0);
    let (mut machine_time, mut ideal_time) = (0.0, 0.0);
    let mut day = Day { node_count_min: usize::MAX, ..Day::default() };
    for time_s in (0..DAY_S).step_by(TICK_S as usize) {
        // The drift has a standard deviation of 3%, and a time constant of 5 minutes.
        drift += -drift * TICK_S as f64 / 300.0 + 0.027 * (uniform() - 0.5);
        let jitter = 0.1 * (uniform() - 0.5);
        // About once an hour, the load rises by 30 to 100% for 20 to 80 s.
        if time_s >= burst_end_s + 300 && uniform() < TICK_S as f64 / 3600.0 {
            (burst, burst_end_s) = (1.3 + 0.7 * uniform(), time_s + 20 + (60.0 * uniform()) as u64);
        }
        let needed = trend(time_s) * peak_count as f64;
        let factor = (1.0 + drift + jitter) * if time_s < burst_end_s { burst } else { 1.0 };
        // Machines take 1 to 3 minutes to start, and moves 3 to 10 minutes.
        (model.boot_s, model.move_s) =
            (60 + (120.0 * uniform()) as u64, 180 + (420.0 * uniform()) as u64);
        model.tick(TICK_S, needed * target * factor);
        day.node_count_min = day.node_count_min.min(model.data_node_count());
        day.node_count_max = day.node_count_max.max(model.data_node_count());
        day.overloaded_s += TICK_S * u64::from(needed * target > model.holder_count() as f64);
        machine_time += model.machine_count as f64;
        ideal_time += needed;
    }
    let directions = model.events.iter().filter_map(|event| match &event.kind[..] {
        "grow" | "cancelled" => Some(true),
        "shrink" => Some(false),
        _ => None,
    });
    let directions: Vec<bool> = directions.collect();
    day.step_count = directions.len();
    day.reversal_count = directions.windows(2).filter(|pair| pair[0] != pair[1]).count();
    Day { cost: machine_time / ideal_time, ..day }
}

fn report(label: &str, peak_count: usize, days: &[Day]) {
    let worst = |figure: fn(&Day) -> usize| days.iter().map(figure).max().unwrap();
    println!(
        "{label}, peak {peak_count}, worst of {} days: {} to {} nodes, {} steps, {} flaps, {} s \
         overloaded, {}% of the ideal machine time",
        days.len(),
        days.iter().map(|day| day.node_count_min).min().unwrap(),
        worst(|day| day.node_count_max),
        worst(|day| day.step_count),
        worst(Day::flap_count),
        worst(|day| day.overloaded_s as usize),
        worst(|day| (100.0 * day.cost).round() as usize),
    );
}

#[test]
#[ignore = "ci"]
fn cluster_follows_a_day_of_load_without_flapping() {
    for peak_count in [10, 100, 500] {
        let days = (0..SEED_COUNT).map(|seed| simulate(peak_count, seed, config(3, 1000)));
        let days: Vec<Day> = days.collect();
        report("default delays", peak_count, &days);
        for day in days {
            // Exactly: a missed turn of the trend must not hide a flap elsewhere.
            assert_eq!(day.reversal_count, TREND_REVERSAL_COUNT, "{day:?}");
            assert!(day.node_count_max * 10 >= peak_count * 9, "{day:?}");
            assert!(day.overloaded_s == 0 && day.cost < 1.3, "{day:?}");
        }
    }
}

#[test]
#[ignore = "ci"]
fn same_day_flaps_without_the_delays() {
    let mut config = config(3, 1000);
    (config.grow_delay_s, config.shrink_delay_s) = (0, 0);
    for peak_count in [10, 100, 500] {
        let day = simulate(peak_count, 0, config);
        assert!(day.flap_count() >= 10, "{day:?}");
        report("no delays", peak_count, &[day]);
    }
}
