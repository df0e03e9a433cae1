//! A driver of 0.2.0 that steps the shards of one node, and a simulation with its `Stores`.

use std::collections::VecDeque;
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::cluster::{Cluster, Command, Outcome};
use treering_replication::engine::{
    Action, Entry, Level, Now, OrderedRequest, OrderedResponse, QuorumMode, Request, RequestId,
    Response, Step, Transaction, Write,
};
use treering_replication::node::{Event, Node, Shard, create_engine};
use treering_replication::sim::{self, MemoryStores, MiniCluster, Plan, Stores};
use treering_replication::store::{Key, Store};

struct Driver {
    shards: Vec<Shard>,
    store: Box<dyn Store>,
    now: Now,
    events: VecDeque<(usize, Event)>,
    responses: Vec<(RequestId, Response)>,
    ordered_responses: Vec<(RequestId, OrderedResponse)>,
}

impl Driver {
    fn perform(&mut self, index: usize, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Store { ticket, call } => {
                    let reply = self.store.carry_out(&call);
                    self.events.push_back((index, Event::Stored { ticket, reply }));
                }
                Action::Answer { request, answer } => self.responses.push((request, answer)),
                Action::Send { .. } | Action::Propose(_) => {}
            }
        }
        let mut transfers = Vec::new();
        self.shards[index].take_transfers(&mut transfers);
        self.events.extend(transfers);
        self.ordered_responses.extend(self.shards[index].take_ordered_responses());
    }

    /// Processes all events, while `span_us` pass.
    fn run(&mut self, span_us: u64) {
        for _ in 0..span_us / 100_000 {
            while let Some((index, event)) = self.events.pop_front() {
                let mut actions = Vec::new();
                self.shards[index].step(self.now, event, QuorumMode::Default, &mut actions);
                self.perform(index, actions);
            }
            self.now.steady_us += 100_000;
            self.now.wall_us += 100_000;
            let is_due = |index: &usize| {
                self.shards[*index].next_us().is_some_and(|it| it <= self.now.steady_us)
            };
            self.events.extend((0..self.shards.len()).filter(is_due).map(|it| (it, Event::Time)));
        }
    }
}

fn start() -> (Driver, KeyspaceId) {
    let mut cluster = Cluster::default();
    let (datacenter, rack) = ("east".to_owned(), "a".to_owned());
    cluster.apply(&Command::AddNode { weight: 100, datacenter, rack }).unwrap();
    let created = cluster.apply(&Command::CreateKeyspace(MiniCluster::settings("raft", 1, 4)));
    let Ok(Outcome::Keyspace(keyspace)) = created else { panic!("{created:?}") };
    let mut driver = Driver {
        shards: Node::new(NodeId(1), 1, create_engine).into_shards(2),
        store: MemoryStores::default().open(NodeId(1)),
        now: Now { steady_us: 1_000_000, wall_us: 1_790_000_000_000_000 },
        events: [(0, Event::Time), (0, Event::Cluster(cluster))].into(),
        responses: Vec::new(),
        ordered_responses: Vec::new(),
    };
    driver.run(5_000_000);
    assert!(driver.shards[0].node().unwrap().is_ready());
    (driver, keyspace)
}

#[test]
fn plain_and_ordered_requests_may_share_an_id() {
    let ((mut driver, keyspace), id) = (start(), RequestId(7));
    let (key, routes) =
        (Key::new(b"oak", b"").unwrap(), driver.shards[0].node().unwrap().routes().clone());
    let step = Step::Increment { key: key.clone(), delta: 1, expires: None };
    let ordered = OrderedRequest::Transaction(Transaction::new(Vec::new(), vec![step]));
    let (index, mut actions) = (routes.shard_of_ordered(keyspace, &ordered), Vec::new());
    driver.shards[index].step_ordered(driver.now, (id, keyspace), ordered, &mut actions);
    let request = Request::Write(Write::new(vec![Entry::put(&key, "5")], Level::Quorum));
    assert_eq!(routes.shard_of_request(keyspace, &request), index);
    driver.events.push_back((index, Event::Request { id, keyspace, request }));
    driver.perform(index, actions);
    driver.run(1_000_000);
    assert!(matches!(driver.responses[..], [(RequestId(7), Response::Written(_))]));
    assert!(matches!(
        driver.ordered_responses[..],
        [(RequestId(7), OrderedResponse::Transaction(_))]
    ));
}

#[test]
fn released_stores_give_the_same_simulation() {
    let plan = Plan::from_seed(7);
    let released = sim::run(&plan, &mut MemoryStores::default()).unwrap();
    assert_eq!(released, sim::simulate(&plan, &mut MemoryStores::default()).unwrap());
}
