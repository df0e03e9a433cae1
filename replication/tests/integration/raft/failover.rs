//! Elections with randomly delayed messages.

use super::fixture::{Fixture, SECOND_US, oak, put_step, steps};
use std::collections::BTreeMap;
use treering_random::Random;
use treering_replication::base::ids::NodeId;
use treering_replication::request::Response;
use treering_replication::sim::Sent;

const STEP_US: u64 = 5000;

/// Delays the held messages of a cluster. Each link delivers them in order and in bursts.
#[derive(Default)]
struct Network {
    last_deliveries_us: BTreeMap<(NodeId, NodeId), u64>,
    in_flight: Vec<(u64, Sent)>,
}

impl Network {
    fn step(&mut self, it: &mut Fixture, mut delay_us: impl FnMut([u64; 2]) -> u64) {
        it.mini.advance_time(STEP_US);
        let now_us = it.mini.now_us;
        for (from, to, message) in std::mem::take(&mut it.mini.held) {
            let last_us = self.last_deliveries_us.entry((from, to)).or_default();
            if *last_us < now_us {
                *last_us = now_us + delay_us([from.0, to.0]);
            }
            self.in_flight.push((*last_us, (from, to, message)));
        }
        for (_, (from, to, message)) in self.in_flight.extract_if(.., |it| it.0 <= now_us) {
            it.mini.deliver(from, to, message);
        }
    }
}

/// Returns the times after the leader's impairment at which the other nodes have a leader, and at
/// which they have completed all writes that they received until then.
fn replace_slow_leader(seed: u64) -> [u64; 2] {
    let (mut it, mut random) = (Fixture::new(3), Random::scrambled(seed));
    let [slow, one, other] = it.replicas()[..] else { unreachable!() };
    it.mini.advance_time(random.below(SECOND_US));
    it.hold_messages();
    let (slow_us, fast_us) = (random.below(700_000) + 1, random.below(30_000) + 1);
    let impaired_us = it.mini.now_us + 1_500_000;
    let (mut network, mut writes, mut elected_us) = (Network::default(), Vec::new(), None);
    while elected_us.is_none() || !writes.is_empty() {
        let now_us = it.mini.now_us;
        assert!(now_us < impaired_us + 20 * SECOND_US, "seed {seed}");
        it.set_impaired(slow, now_us >= impaired_us);
        if elected_us.is_none() && random.one_in(10) {
            let node = *random.pick(&[slow, one, other]);
            let id = it.mini.submit(node, it.keyspace, steps([put_step(&oak(), "leaf")]));
            writes.extend((node != slow).then_some(id));
        }
        network.step(&mut it, |ends| {
            random.below(if ends.contains(&slow) { slow_us } else { fast_us })
        });
        writes.retain(|id| match it.mini.take_response(*id) {
            Some(Response::Transaction(_)) => false,
            None => true,
            Some(other) => panic!("seed {seed}: {other:?}"),
        });
        if now_us >= impaired_us && it.gauge("raft leaders") > it.gauge_on(slow, "raft leaders") {
            elected_us.get_or_insert(now_us);
        }
    }
    [elected_us.unwrap(), it.mini.now_us].map(|time_us| time_us - impaired_us)
}

fn check(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        let [elected_us, completed_us] = replace_slow_leader(seed);
        assert!(elected_us < 2_200_000, "seed {seed}: a leader after {elected_us} us");
        let delay_us = completed_us - elected_us;
        assert!(delay_us < 250_000, "seed {seed}: the writes took another {delay_us} us");
    }
}

#[test]
fn slow_leader_is_replaced_soon_and_waiting_writes_follow_at_once() {
    // Few cases have a failed election or a long backoff. The listed ones do.
    check((0..10).chain([33, 52, 75, 134, 227, 382, 434]));
}

#[test]
fn slow_votes_of_healthy_nodes_do_not_depose_the_winner() {
    for seed in 0..60 {
        let (mut it, mut random) = (Fixture::new(3), Random::scrambled(seed));
        it.hold_messages();
        for node in it.replicas() {
            it.mini.stop(NodeId(node), false, 0);
            it.mini.start(NodeId(node));
        }
        let (mut network, mut led_count) = (Network::default(), 0);
        while led_count < 100 {
            assert!(it.mini.now_us < 60 * SECOND_US, "seed {seed}: no leader");
            network.step(&mut it, |_| random.below(800_000));
            led_count += it.gauge("raft elections");
        }
        assert_eq!([it.gauge("raft elections"), it.gauge("raft leaders")], [1, 1], "seed {seed}");
    }
}

mod long {
    #[test]
    #[ignore = "long"]
    fn slow_leader_is_replaced_soon_with_many_seeds() {
        super::check(0..1500);
    }
}
