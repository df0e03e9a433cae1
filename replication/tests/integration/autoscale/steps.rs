//! Steps that are interrupted by leader changes, failures and the operator.

use super::model::{Model, config, machine, node};
use treering_replication::autoscale::{Action, HISTORY_LENGTH_MAX, Mode, Phase};

/// Total loads that call for 5 and for 3 nodes.
const HIGH: f64 = 2.9;
const LOW: f64 = 0.5;

impl Model {
    fn run(&mut self, seconds: u64, demand: f64) {
        (0..seconds).for_each(|_| self.tick(1, demand));
    }

    #[track_caller]
    fn run_until(&mut self, demand: f64, is_reached: impl Fn(&Model) -> bool) {
        let end_s = self.now_s + 10_000;
        while !is_reached(self) {
            assert!(self.now_s < end_s, "{:#?}", self.record);
            self.tick(1, demand);
        }
    }

    fn has_event(&self, kind: &str, text: &str) -> bool {
        self.events.iter().any(|event| event.kind == kind && event.text.contains(text))
    }

    /// Runs until no step is in progress, and checks that each machine has a data node.
    #[track_caller]
    fn settles_at(&mut self, demand: f64, count: usize) {
        self.run_until(demand, |model| model.phase().is_none() && !model.view.is_moving);
        let counts = [self.data_node_count(), self.view.nodes.len(), self.machine_count];
        assert_eq!(counts, [count; 3], "{:#?}", self.events);
    }
}

fn provisioning() -> Model {
    let mut model = Model::new(3, config(3, 9));
    model.run_until(HIGH, |model| model.machine_count == 5);
    model
}

fn draining() -> Model {
    let mut model = Model::new(5, config(3, 9));
    model.run_until(LOW, |model| model.phase().is_some());
    model
}

#[test]
fn successor_finishes_a_step_after_any_action() {
    let cycle = |crash_after| {
        let mut model = Model::new(3, config(3, 9));
        model.crash_after = crash_after;
        for (demand, count) in [(HIGH, 5), (LOW, 3)] {
            model.run_until(demand, |model| model.phase().is_some());
            model.settles_at(demand, count);
        }
        // One change of weights in each direction moves the fewest replicas.
        let weight_counts = model.actions.iter().filter_map(|(_, action)| match action {
            Action::Commit(update) if !update.weights.is_empty() => Some(update.weights.len()),
            _ => None,
        });
        assert_eq!(Vec::from_iter(weight_counts), [2, 2]);
        model.actions.len()
    };
    for index in 0..cycle(None) {
        cycle(Some(index));
    }
}

#[test]
fn dead_node_is_replaced_once_even_at_the_maximum() {
    for crash_after in [None].into_iter().chain((0..8).map(Some)) {
        // The load and the minimum alone would keep 3 live nodes.
        let mut model = Model::new(4, config(3, 4));
        model.crash_after = crash_after;
        model.view.nodes[1].is_down = true;
        model.run(1000, LOW);
        assert_eq!(model.machine_count, 4);
        model.dead.insert(model.view.nodes[1].node.id);
        model.run(5000, LOW);
        assert!(model.has_event("grow", "to replace node 2"), "{:#?}", model.events);
        assert_eq!((model.machine_count, model.data_node_count(), model.phase()), (5, 5, None));
    }
}

impl Model {
    fn set_node_2_dead(&mut self, is_dead: bool) {
        let node = &mut self.view.nodes[1];
        node.is_down = is_dead;
        self.dead = is_dead.then_some(node.node.id).into_iter().collect();
    }
}

/// Returns a cluster of 4 nodes that provisions a replacement for node 2, and never shrinks.
fn replacing(max_nodes: u32) -> Model {
    let mut model = Model::new(4, config(3, max_nodes));
    model.record.config.shrink_delay_s = 86_400;
    model.set_node_2_dead(true);
    model.run_until(LOW, |model| model.machine_count == 5);
    model
}

#[test]
fn node_that_returns_and_dies_again_is_replaced_again() {
    // A crash loop is one outage.
    for (up_s, return_count, count) in [(5, 4, 5), (15, 1, 6)] {
        let mut model = replacing(9);
        model.settles_at(LOW, 5);
        for _ in 0..return_count {
            model.set_node_2_dead(false);
            model.run(up_s, LOW);
            model.set_node_2_dead(true);
            model.run(1000, LOW);
        }
        model.settles_at(LOW, count);
    }
}

#[test]
fn replacement_that_fails_or_is_cancelled_is_repeated() {
    for is_cancelled in [false, true] {
        let mut model = replacing(9);
        match is_cancelled {
            true => model.record.config.mode = Mode::DryRun,
            false => model.starting.clear(),
        }
        model.run_until(LOW, |model| model.events.iter().any(|it| it.text.contains("releasing")));
        model.record.config.mode = Mode::On;
        model.run(5000, LOW);
        model.settles_at(LOW, 5);
    }
}

#[test]
fn failed_growth_repeats_no_earlier_replacement() {
    let mut model = replacing(9);
    model.settles_at(LOW, 5);
    model.run_until(2.0 * HIGH, |model| model.machine_count > 5);
    model.record.config.mode = Mode::DryRun;
    model.settles_at(LOW, 5);
    model.record.config.mode = Mode::On;
    model.run(1000, LOW);
    model.settles_at(LOW, 5);
}

#[test]
fn replacement_outlasts_a_provisioner_that_cannot_list() {
    let mut model = Model::new(4, config(3, 9));
    model.is_provisioner_broken = true;
    model.set_node_2_dead(true);
    model.run(1500, LOW);
    assert_eq!(model.events.iter().filter(|it| it.kind == "grow").count(), 3);
    model.is_provisioner_broken = false;
    model.run(1000, LOW);
    model.settles_at(LOW, 5);
}

#[test]
fn cancelled_replacement_that_is_kept_is_not_repeated() {
    let mut model = replacing(9);
    model.run(model.boot_s - 1, LOW);
    // The node joins as the step is cancelled, and cannot be removed.
    model.record.config.mode = Mode::DryRun;
    model.view.local_keyspace = Some("cache".to_owned());
    model.settles_at(LOW, 5);
    model.record.config.mode = Mode::On;
    model.run(1000, LOW);
    model.settles_at(LOW, 5);
}

#[test]
fn replacement_at_the_maximum_outlasts_a_restart_of_the_leader() {
    let mut model = replacing(4);
    // The leader has yet to notice the outage, as in a crash loop, and its delay starts again.
    model.controller = Default::default();
    model.set_node_2_dead(false);
    model.run(5, LOW);
    model.view.nodes[1].is_down = true;
    model.settles_at(LOW, 5);
    assert!(!model.has_event("cancelled", ""), "{:#?}", model.events);
}

#[test]
fn failing_provisioner_is_reported_once_and_retried_with_backoff() {
    let mut model = Model::new(3, config(3, 9));
    model.is_provisioner_broken = true;
    model.run(100, LOW);
    let attempts = model.actions.iter().filter(|(_, action)| *action == Action::List);
    assert_eq!(Vec::from_iter(attempts.map(|(time_s, _)| *time_s)), [1, 2, 4, 8, 16, 32, 64]);
    assert!(model.has_event("failed", "out of quota") && model.events.len() == 1);
    model.run(200, HIGH);
    model.is_provisioner_broken = false;
    model.settles_at(HIGH, 5);
}

#[test]
fn machine_whose_node_never_joins_is_released() {
    for (broken_machine, count) in [(3, 3), (4, 4)] {
        let mut model = provisioning();
        model.starting.remove(&broken_machine);
        model.settles_at(HIGH, count);
        assert!(model.has_event("failed", &format!("600 s for the node of m{broken_machine}")));
    }
}

#[test]
fn machine_is_kept_if_a_node_joined_from_an_unexpected_address() {
    let mut model = provisioning();
    model.starting.remove(&4);
    model.view.nodes.push(node(77, &machine(77), 100));
    model.settles_at(HIGH, 5);
    assert!(model.has_event("failed", "keeping m4, because node 77 joined"));
}

#[test]
fn machine_at_the_address_of_a_member_is_not_added() {
    let mut model = Model::new(3, config(4, 9));
    model.view.nodes[0].peer_address = machine(3).peer_address;
    model.run(100, LOW);
    assert!(model.controller.status().contains("m3 at m3:4201, is already in use"));
    assert_eq!((model.machine_count, model.events.len()), (3, 1));
}

#[test]
fn turning_off_undoes_an_unfinished_step() {
    for waited_s in [0, 30] {
        let mut model = provisioning();
        model.starting.insert(3, model.now_s + 10);
        model.run(waited_s, HIGH);
        model.record.config.mode = Mode::Off;
        model.settles_at(HIGH, 3);
    }
    let mut model = draining();
    model.record.config.mode = Mode::Off;
    model.settles_at(LOW, 5);
}

#[test]
fn turning_off_ends_the_retries_of_a_release() {
    let mut model = provisioning();
    (model.is_provisioner_broken, model.record.config.mode) = (true, Mode::Off);
    model.run(20, HIGH);
    assert!(model.phase().is_none() && model.has_event("failed", "m3, m4; release by hand"));
}

#[test]
fn drain_is_cancelled_if_the_load_returns() {
    let mut model = draining();
    model.settles_at(HIGH, 5);
    assert!(model.has_event("cancelled", "the load on the remaining nodes would be"));
}

#[test]
fn cpu_use_of_the_moves_does_not_cancel_a_drain() {
    // The model's moves add 0.5 nodes, which would put 3 nodes at 70%.
    let mut model = Model::new(5, config(3, 9));
    model.run_until(1.6, |model| model.phase().is_some());
    model.settles_at(1.6, 3);
}

#[test]
fn drain_is_cancelled_if_another_node_stays_down() {
    for (down_s, count) in [(10, 3), (30, 5)] {
        let mut model = draining();
        model.view.nodes[0].is_down = true;
        model.run(down_s, LOW);
        model.view.nodes[0].is_down = false;
        model.settles_at(LOW, count);
    }
}

#[test]
fn drained_node_stays_while_it_is_down_or_holds_records_as_a_substitute() {
    for is_down in [false, true] {
        let mut model = draining();
        (model.view.nodes[4].is_down, model.holds_substitute_records) = (is_down, !is_down);
        model.run(1000, LOW);
        assert!(matches!(model.phase(), Some(Phase::Drain { .. })));
        (model.view.nodes[4].is_down, model.holds_substitute_records) = (false, false);
        model.settles_at(LOW, 3);
    }
}

#[test]
fn removals_pause_while_another_node_is_down() {
    let mut model = draining();
    model.is_release_broken = true;
    model.run_until(LOW, |model| model.view.nodes.len() == 4);
    (model.is_release_broken, model.view.nodes[0].is_down) = (false, true);
    model.run(100, LOW);
    assert_eq!((model.view.nodes.len(), model.machine_count), (4, 4));
    model.view.nodes[0].is_down = false;
    model.settles_at(LOW, 3);
}

#[test]
fn operator_changes_take_precedence_over_a_drain() {
    let mut model = draining();
    model.view.nodes[4].node.weight = 50;
    model.settles_at(LOW, 5);
    assert_eq!(model.view.nodes[4].node.weight, 50);

    let mut model = draining();
    model.record.config.min_nodes = 4;
    model.settles_at(LOW, 5);

    let mut model = draining();
    model.view.nodes.pop();
    model.run(400, LOW);
    assert_eq!((model.data_node_count(), model.machine_count), (4, 5));
}

#[test]
fn dry_run_records_each_decision_once_and_changes_nothing() {
    let mut model = Model::new(3, config(3, 9));
    model.record.config.mode = Mode::DryRun;
    model.run(1000, HIGH);
    assert!(model.has_event("dry-run", "grow from 3 to 5") && model.events.len() == 1);
    model.run(5000, 1.5);
    model.run(1000, HIGH);
    assert_eq!(model.events.len(), 2, "the next peak is a new decision");
    model.settles_at(HIGH, 3);
}

#[test]
fn drained_nodes_stay_if_a_newer_machine_has_appeared() {
    let mut model = draining();
    model.machine_count += 1;
    model.view.nodes.push(node(77, &machine(5), 100));
    model.settles_at(LOW, 6);
    assert!(model.has_event("cancelled", "m5 was added later"));
}

#[test]
fn new_node_is_kept_if_it_may_hold_local_data() {
    let mut model = provisioning();
    model.view.local_keyspace = Some("cache".to_owned());
    model.starting.insert(3, model.now_s + 10);
    model.run(30, HIGH);
    model.record.config.mode = Mode::Off;
    model.settles_at(HIGH, 4);
    assert!(model.has_event("cancelled", "keeping m3: keyspace \"cache\""));
}

#[test]
fn recovery_abandons_a_step_that_could_release_a_machine() {
    let recovered = provisioning().record.recovered(0);
    assert!(recovered.step.is_none() && recovered.history.last().unwrap().text.contains("m3, m4"));
    let record = draining().record;
    assert_eq!(record.recovered(0), record);
}

#[test]
fn lasting_block_is_recorded_once_and_the_history_is_bounded() {
    let mut model = Model::new(3, config(3, 3));
    model.run(1000, HIGH);
    assert!(model.has_event("blocked", "the maximum is 3") && model.events.len() == 1);
    model.record.config.max_nodes = 9;
    (0..12).for_each(|round| model.run(1500, [HIGH, LOW][round % 2]));
    assert!(model.events.len() > HISTORY_LENGTH_MAX);
    assert_eq!(model.record.history, model.events[model.events.len() - HISTORY_LENGTH_MAX..]);
}
