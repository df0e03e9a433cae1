//! Concurrency tests of whole databases under the shuttle scheduler. All threads of a small
//! scenario, including the background threads, run one at a time. At each lock, atomic operation
//! and disk call, shuttle chooses the next thread, which reaches interleavings that are rare in
//! real runs.
//!
//! ```text
//! RUSTFLAGS="--cfg shuttle" cargo test -p treering-lsm --profile hunt --test shuttle \
//!     --target-dir target/shuttle
//! ```
//!
//! Environment variables:
//! - `TREERING_SCHEDULES`: the total number of schedules across all scenarios. The default of 4000
//!   takes about 20 seconds.
//! - `TREERING_SEED`: the seed, 1 by default. The same seed produces the same schedules.
//! - `TREERING_WORLD`: runs only the scenario with this name.
//! - `TREERING_SCHEDULE`: replays a schedule that a failure printed. Requires `TREERING_WORLD`.
//!
//! Half of the schedules are random. The other half use probabilistic concurrency testing (PCT;
//! Burckhardt et al., 2010), in which a thread runs until it blocks, except at a few random
//! preemption points. PCT finds bugs that require one thread to be delayed for a long time.
//!
//! The last line of output is `schedules=N bad=M`, which the stress test runner parses. Without
//! `--cfg shuttle`, this program does nothing.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "test code")]

#[cfg(shuttle)]
mod common;
#[cfg(shuttle)]
mod runner;
#[cfg(shuttle)]
mod scenarios;

fn main() {
    #[cfg(planted)]
    treering_lsm::base::planted::wake(std::env::var("TREERING_PLANTED").ok().as_deref());
    #[cfg(shuttle)]
    runner::run(scenarios::SCENARIOS);
}
