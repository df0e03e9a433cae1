//! A deterministic simulation of several gateways that share one keyspace.
//!
//! In each round, clients write and administrators change the tables, while requests fail and
//! gateways crash. The faults then stop, and every [`Check`] must hold. `TREERING_SEEDS=7..8`
//! selects the seeds of the long test.

mod checks;
mod defect;
mod gateways;
mod network;
mod run;
mod workload;

use checks::Check;
use defect::Defect;
use network::Counts;
use run::simulate;
use std::ops::Range;

/// The runs prove too little unless each of these has occurred.
const EVENTS: &str = "delay, rejection, lost request, lost response, lost HTTP response, \
    delivery after the timeout, abort, stale follower, empty page, crash, PutItem, UpdateItem, \
    DeleteItem, BatchWriteItem, TransactWriteItems, failed condition, expiry, index added, \
    index removed, TTL added, TTL removed, stream added, stream removed, table deleted, \
    closed shard";

fn check_seed(seed: u64) -> Counts {
    simulate(seed, None).unwrap_or_else(|(check, text)| panic!("seed {seed}: {check:?}: {text}"))
}

/// Runs `seeds`, and then further ones until every event has occurred.
fn check_seeds(seeds: Range<u64>) {
    let mut total = Counts::new();
    for seed in seeds.start.. {
        let missing = EVENTS.split(", ").find(|it| !total.contains_key(it));
        if seed >= seeds.end && missing.is_none() {
            break;
        }
        assert!(seed < seeds.end + 30, "no run had the event {missing:?}");
        check_seed(seed).into_iter().for_each(|it| *total.entry(it.0).or_default() += it.1);
    }
    println!("{total:?}");
}

fn assert_caught(defect: Defect, check: Check) {
    let is_caught = |seed: &u64| simulate(*seed, Some(defect)).is_err_and(|it| it.0 == check);
    let seed = (0..100).find(is_caught).unwrap_or_else(|| panic!("{check:?} misses {defect:?}"));
    println!("{check:?} catches {defect:?} on seed {seed}");
}

#[test]
fn tables_stay_consistent_under_faults() {
    check_seeds(0..4);
}

#[test]
fn hidden_fences_and_forgotten_receipts_are_caught() {
    assert_caught(Defect::HiddenFences, Check::Index);
    assert_caught(Defect::ForgottenReceipts, Check::Counter);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn tables_stay_consistent_on_many_seeds() {
        let seeds = std::env::var("TREERING_SEEDS").unwrap_or_else(|_| "4..100".to_owned());
        let (start, end) = seeds.split_once("..").expect("TREERING_SEEDS must be like 7..8");
        check_seeds(start.parse().unwrap()..end.parse().unwrap());
    }

    #[test]
    #[ignore = "long"]
    fn runs_replay_from_their_seeds() {
        (0..4).for_each(|seed| assert_eq!(check_seed(seed), check_seed(seed)));
    }

    #[test]
    #[ignore = "long"]
    fn every_check_catches_a_defect() {
        assert_caught(Defect::HiddenShards, Check::Stream);
        assert_caught(Defect::BlindSweep, Check::Index);
        assert_caught(Defect::BlindSweep, Check::Lag);
        assert_caught(Defect::StaleScans, Check::Index);
        assert_caught(Defect::StaleScans, Check::Expiry);
        assert_caught(Defect::IgnoredDeletes, Check::Garbage);
    }
}
