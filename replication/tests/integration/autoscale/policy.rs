//! The policy's thresholds, delays and safety rules.

use super::model::{config, load, machine, node};
use treering_replication::autoscale::{
    Config, ConfigChange, Decision, Inventory, Mode, Policy, Rule, Verdict, View,
};
use treering_replication::membership::NodeLoad;
use treering_replication::placement::ReplicationFactor;

struct Case {
    config: Config,
    view: View,
    inventory: Inventory,
    policy: Policy,
    now_s: u64,
}

impl Case {
    fn new(node_count: usize, utilization: f64) -> Case {
        let machines: Vec<_> = (0..node_count).map(machine).collect();
        let nodes = (1..).zip(&machines).map(|(id, machine)| node(id, machine, 100)).collect();
        let view = View { nodes, factors: vec![ReplicationFactor::Total(3)], ..View::default() };
        let inventory = Inventory { machines, next: machine(node_count) };
        let (config, policy) = (config(1, 1000), Policy::default());
        let mut case = Case { config, view, inventory, policy, now_s: 0 };
        case.set_loads(|it| *it = load(utilization));
        case
    }

    fn set_loads(&mut self, change: impl Fn(&mut NodeLoad)) {
        self.view.nodes.iter_mut().for_each(|it| change(it.load.get_or_insert_default()));
    }

    /// Samples every second, for `seconds` or until the policy decides on a change.
    fn run(&mut self, seconds: u64) -> Decision {
        let end_s = self.now_s + seconds;
        loop {
            let inventory = Some(&self.inventory);
            let it = self.policy.decide(1000 * self.now_s, &self.config, &self.view, inventory);
            self.now_s += 1;
            if self.now_s == end_s || matches!(it.verdict, Verdict::Grow(_) | Verdict::Shrink(_)) {
                return it;
            }
        }
    }

    #[track_caller]
    fn expect(&mut self, verdict: Verdict, text: &str) {
        let decision = self.run(2000);
        assert_eq!(decision.verdict, verdict, "{decision:?}");
        assert!(decision.explanation.contains(text), "{decision:?}");
    }
}

#[test]
fn growing_and_shrinking_have_separate_delays() {
    let mut case = Case::new(3, 0.95);
    case.expect(Verdict::Grow(2), "3 to 5 nodes: the load of 95% is above 66% for 120 s (CPU 95%");
    assert_eq!(case.now_s, 121);
    let mut case = Case::new(5, 0.2);
    assert!(case.run(100).explanation.contains("so far for 99 of 900 s"));
    case.expect(Verdict::Shrink(2), "shrink from 5 to 3 nodes: the load of 20%");
    assert_eq!(case.now_s, 901);
}

#[test]
fn no_steady_load_reverses_a_step() {
    for node_count in [3, 4, 10, 40] {
        for percent in (5..200).step_by(7) {
            let total = node_count as f64 * f64::from(percent) / 100.0;
            let verdict_at = |count: usize| Case::new(count, total / count as f64).run(901).verdict;
            match verdict_at(node_count) {
                Verdict::Grow(count) => {
                    assert!(!matches!(verdict_at(node_count + count), Verdict::Shrink(_)));
                }
                Verdict::Shrink(count) => {
                    assert!(!matches!(verdict_at(node_count - count), Verdict::Grow(_)));
                }
                _ => {}
            }
        }
    }
    Case::new(10, 0.6).expect(Verdict::Hold, "not above 66%, and would be 67% on one node fewer");
}

#[test]
fn bursts_are_ignored_but_short_dips_do_not_hide_an_overload() {
    let grows = |high_s, low_s| {
        let mut case = Case::new(4, 0.0);
        (0..20).any(|_| {
            case.set_loads(|it| *it = load(0.5));
            case.run(low_s);
            case.set_loads(|it| *it = load(1.0));
            case.run(high_s).verdict != Verdict::Hold
        })
    };
    assert!(!grows(100, 100));
    assert!(grows(100, 10));
}

#[test]
fn samples_during_moves_are_ignored() {
    let mut case = Case::new(3, 1.0);
    case.view.is_moving = true;
    case.expect(Verdict::Hold, "tablets are moving");
    case.view.is_moving = false;
    assert_eq!(case.run(100).verdict, Verdict::Hold);
}

#[test]
fn rejections_and_full_disks_cause_growth_at_low_cpu() {
    let mut case = Case::new(3, 0.2);
    case.set_loads(|it| it.rejected_per_s = 10);
    case.expect(Verdict::Hold, "30 rejected/s");
    case.set_loads(|it| it.rejected_per_s = 200);
    case.expect(Verdict::Grow(3), "the load of 110%");
    let mut case = Case::new(10, 0.0);
    case.set_loads(|it| it.disk_used_bytes = 840);
    case.expect(Verdict::Grow(2), "the disk use of 84% is above 80%");
}

#[test]
fn bounds_and_step_sizes_are_respected() {
    let mut case = Case::new(4, 1.0);
    case.config = config(4, 5);
    case.expect(Verdict::Grow(1), "4 to 5");
    case.config = config(4, 4);
    case.expect(Verdict::Blocked(Rule::Maximum), "but the maximum is 4");
    case.config = config(3, 3);
    case.expect(Verdict::Shrink(1), "the maximum is 3");
    case.set_loads(|it| *it = load(0.0));
    case.config = config(4, 9);
    case.expect(Verdict::Hold, "the minimum is 4");
    case.config = config(7, 9);
    case.expect(Verdict::Grow(3), "the minimum is 7");
    Case::new(10, 9.0).expect(Verdict::Grow(10), "10 to 20");
    Case::new(20, 0.0).expect(Verdict::Shrink(10), "20 to 10");
    Case::new(300, 2.0).expect(Verdict::Grow(128), "300 to 428");
}

#[test]
fn never_goes_below_a_replication_factor() {
    Case::new(4, 0.0).expect(Verdict::Shrink(1), "4 to 3");
    let mut case = Case::new(3, 0.0);
    case.expect(Verdict::Hold, "the replication factor is 3");
    case.config = config(1, 2);
    case.expect(Verdict::Blocked(Rule::ReplicationFactor), "a keyspace has 3 replicas");

    let mut case = Case::new(8, 0.0);
    case.view.nodes[5..].iter_mut().for_each(|it| it.node.datacenter = "west".to_owned());
    let in_west = |count| ReplicationFactor::PerDatacenter([("west".to_owned(), count)].into());
    case.view.factors.push(in_west(2));
    case.expect(Verdict::Shrink(1), "8 to 7");
    case.view.factors.push(in_west(3));
    case.expect(Verdict::Blocked(Rule::ReplicationFactor), "3 replicas in datacenter \"west\"");
}

#[test]
fn never_removes_the_last_node_of_a_rack() {
    let mut case = Case::new(8, 0.0);
    case.view.nodes[7].node.rack = "b".to_owned();
    case.expect(Verdict::Blocked(Rule::Rack), "node 8 is the last one in rack \"b\"");
    case.view.nodes[6].node.rack = "b".to_owned();
    case.expect(Verdict::Shrink(1), "8 to 7");
}

#[test]
fn never_overfills_the_remaining_disks() {
    let mut case = Case::new(6, 0.0);
    case.set_loads(|it| it.disk_used_bytes = 600);
    case.expect(Verdict::Blocked(Rule::Disk), "would be 72% full, and the limit is 70%");
    case.set_loads(|it| it.disk_used_bytes = 400);
    case.expect(Verdict::Shrink(2), "6 to 4");
    // With 3 racks, the data of a node stays in its rack.
    for (index, it) in case.view.nodes.iter_mut().enumerate() {
        it.node.rack = (index % 3).to_string();
    }
    case.expect(Verdict::Blocked(Rule::Disk), "node 3 would be 80% full");
}

#[test]
fn never_shrinks_while_a_node_is_down_or_unreported() {
    let mut case = Case::new(6, 0.0);
    case.view.nodes[1].is_down = true;
    case.expect(Verdict::Blocked(Rule::NodeDown), "node 2 is down");
    case.set_loads(|it| *it = load(0.9));
    case.expect(Verdict::Grow(3), "6 to 9");
    let mut case = Case::new(6, 0.0);
    case.view.nodes[1].load = None;
    case.expect(Verdict::Blocked(Rule::NoReport), "node 2 has not reported");
}

#[test]
fn never_removes_a_node_with_unreplicated_data() {
    let mut case = Case::new(6, 0.0);
    case.view.local_keyspace = Some("cache".to_owned());
    case.expect(Verdict::Blocked(Rule::LocalKeyspace), "\"cache\" uses the local engine");
}

#[test]
fn never_grows_for_a_single_hot_key() {
    let mut case = Case::new(3, 3.0);
    case.set_loads(|it| it.hot_key_permille = 900);
    case.expect(Verdict::Blocked(Rule::HotKey), "200% is only 10% without each node's busiest key");
    case.set_loads(|it| it.hot_key_permille = 100);
    case.expect(Verdict::Grow(3), "the load of 180%");
}

#[test]
fn rejections_for_a_hot_key_do_not_cause_growth_on_any_node() {
    // The key saturates its 3 replicas, and the 5 other nodes pass their rejections on.
    let mut case = Case::new(8, 0.8);
    case.set_loads(|it| it.rejected_per_s = 5000);
    for load in case.view.nodes[..3].iter_mut().flat_map(|it| &mut it.load) {
        (load.cpu_permille, load.requests_per_s, load.hot_key_permille) = (1000, 10_000, 600);
    }
    case.expect(Verdict::Blocked(Rule::HotKey), "without each node's busiest key");
}

#[test]
fn grows_during_moves_if_requests_are_rejected() {
    let mut case = Case::new(3, 3.0);
    case.view.is_moving = true;
    case.expect(Verdict::Grow(3), "the load of 200%");
}

#[test]
fn never_removes_a_node_that_the_provisioner_does_not_own() {
    let mut case = Case::new(8, 0.0);
    case.inventory.machines.drain(..7);
    case.expect(Verdict::Shrink(1), "8 to 7");
    case.inventory.machines.push(machine(99));
    case.expect(Verdict::Blocked(Rule::NotOwned), "m99, runs no data node");
    case.inventory.machines.clear();
    case.expect(Verdict::Blocked(Rule::NotOwned), "owns none of the nodes");
}

#[test]
fn invalid_settings_are_rejected_with_the_cause() {
    let error = |edit: fn(&mut ConfigChange)| {
        let mut change = ConfigChange::default();
        edit(&mut change);
        Config::default().changed(&change, 3).unwrap_err()
    };
    assert!(error(|it| it.mode = Some(Mode::On)).contains("--max"));
    assert!(error(|it| (it.min_nodes, it.max_nodes) = (Some(6), Some(5))).contains("exceeds"));
    assert!(error(|it| it.max_nodes = Some(2)).contains("replication factor of 3"));
    assert!(error(|it| it.max_nodes = Some(1025)).contains("1 to 1024 nodes"));
    assert!(error(|it| it.target_percent = Some(95)).contains("10 to 90%"));
    assert!(error(|it| it.grow_delay_s = Some(0)).contains("grow delay"));
}
