//! Random writes under random faults. `TREERING_SEEDS=FIRST..END` sets the seeds of `many_seeds`.

use crate::base::random_id;
use crate::cluster::{Host, Settings};
use crate::format::file::{CATALOGS, FILES};
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::{COUNTS, HAS_FAULTS, below, fires, run};
use crate::testing::model::cluster::{Cluster, settings};
use crate::testing::model::keyspace::{deletion, put};
use crate::{Key, control};
use tokio::task::JoinSet;

const STEP_MS: u64 = 100;
const STEP_COUNT: u64 = 600;
/// Every paused leader and late request ends within this time.
const DELAY_MS_MAX: u64 = 16_000;

struct Simulation {
    cluster: Cluster,
    settings: Settings,
    /// Whether the backlog is small, and the operator stops the archive.
    allows_holes: bool,
    operator: JoinSet<()>,
}

impl Simulation {
    async fn new(seed: u64) -> Simulation {
        let (allows_holes, key) = (seed % 2 == 1, (seed % 3 == 2).then_some(Key::new([7; 32])));
        let settings =
            Settings { backlog_bytes: allows_holes.then_some(800), ..settings(3000 << below(3)) };
        let cluster = Cluster::archived(Bucket::with_key(key), settings.clone()).await;
        cluster.state().part_count_min = Some([1, 1, 4, 1, 64][seed as usize % 5]);
        Simulation { cluster, settings, allows_holes, operator: JoinSet::new() }
    }

    fn write(&self) {
        for (id, definition) in self.cluster.node.keyspaces() {
            // Some leaves of a quorum keyspace stay unchanged between its backups.
            if below(if definition.is_raft() { 2 } else { 10 }) == 0 {
                let numbers = (below(40)..).take(1 + below(3) as usize);
                let change = |it| if below(4) == 0 { deletion(it) } else { put(it, 16) };
                self.cluster.write(id, numbers.map(change));
            }
        }
    }

    fn disturb_nodes(&mut self) {
        let cluster = &mut self.cluster;
        if fires("new leader", 150) {
            cluster.elect();
        } else if fires("deposed leader", 150) {
            cluster.pause_leader(below(12_000), below(4000));
            cluster.elect();
        } else if fires("killed node", 100) {
            cluster.kill();
        } else if fires("restarted node", 30) {
            cluster.state().dead = None;
        } else if cluster.state().tasks.is_empty() && fires("repair", 20) {
            // Tombstones outlive every task.
            cluster.state().keyspaces.iter_mut().for_each(|it| it.quorum.repair());
        }
    }

    fn disturb_bucket(&self) {
        let mut bucket = self.cluster.bucket.lock();
        bucket.is_down = bucket.is_down && below(40) > 0 || fires("outage", 300);
        bucket.is_full = bucket.is_full && below(30) > 0 || fires("full bucket", 300);
    }

    fn operate(&mut self) {
        let cluster = &self.cluster;
        if fires("recreated keyspace", 300) {
            let id = cluster.node.keyspaces().into_keys().nth(below(2) as usize).unwrap();
            let old = cluster.drop_keyspace(id);
            cluster.create(&old.name, &old.engine, 1 << below(3));
        }
        for (id, definition) in cluster.node.keyspaces() {
            if definition.tablets < 8 && fires("split", 200) {
                cluster.split(id);
            } else if below(20) == 0 {
                cluster.state().keyspaces[id as usize].follow_splits(below(3) as usize);
            }
        }
        self.operator.try_join_next().transpose().unwrap();
        if self.allows_holes && self.operator.is_empty() && fires("stop and start", 300) {
            let (node, settings) = (cluster.node.clone(), self.settings.clone());
            self.operator.spawn_local(async move {
                while control::stop(&node, true).await.is_err() {}
                tokio::time::sleep(settings.round() * below(2) as u32).await;
                while control::start(&node, settings.clone()).await.is_err() {}
            });
        }
    }

    async fn run_with_faults(&mut self, step_count: u64) {
        HAS_FAULTS.set(true);
        for _ in 0..step_count {
            self.write();
            self.disturb_nodes();
            self.disturb_bucket();
            self.operate();
            self.cluster.pass(STEP_MS).await;
            if below(60) == 0 {
                self.cluster.check_windows().await;
            }
            for keyspace in self.cluster.bucket.lock().invariants.catalog.keyspaces.values() {
                let has_hole = !keyspace.is_dropped && !keyspace.closed.is_empty();
                assert!(self.allows_holes || !has_hole, "{:?} has a hole", keyspace.definition);
            }
        }
        HAS_FAULTS.set(false);
    }

    async fn recover(self) {
        let Simulation { mut cluster, settings, operator, .. } = self;
        cluster.bucket.lock().is_down = false;
        cluster.bucket.lock().is_full = false;
        cluster.state().keyspaces.iter_mut().for_each(|it| it.follow_splits(0));
        operator.join_all().await;
        cluster.pass(DELAY_MS_MAX).await;
        cluster.catch_up().await;
        let mut old = cluster.snapshot().files;
        old.retain(|name, _| name.starts_with(FILES));
        cluster
            .until("deletion of the obsolete files", |it| {
                let bucket = it.bucket.lock();
                let mut left = old.keys().filter(|name| bucket.contents.files.contains_key(*name));
                left.all(|name| bucket.invariants.needed.contains(name))
                    && bucket.invariants.catalog.keyspaces.values().all(|it| it.closed.is_empty())
            })
            .await;
        assert!(cluster.snapshot().names(CATALOGS).len() <= 8);
        for report in &cluster.node.record().report.keyspaces {
            assert!(
                cluster.node.now_ms() - report.protected_ms < 3 * settings.backup_interval_ms()
            );
            assert!(report.base_count <= 12, "{report:?}");
        }
        let hold_id = cluster.node.record().hold_id.unwrap();
        assert!(control::stop(&cluster.node, false).await.unwrap());
        cluster.until("release", |it| it.node.record().hold_id.is_none()).await;
        for id in cluster.node.keyspaces().into_keys() {
            assert!(!cluster.state().keyspaces[id as usize].raft.has_hold(hold_id));
        }
        cluster.check_windows().await;
        assert_eq!(cluster.snapshot().verify().await, [""; 0]);
    }
}

fn simulate(seed: u64) {
    println!("seed {seed}");
    run(seed, async {
        let mut simulation = Simulation::new(seed).await;
        simulation.run_with_faults(STEP_COUNT).await;
        simulation.recover().await;
    });
}

#[test]
#[ignore = "ci"]
fn every_listed_point_is_restorable_under_faults() {
    (0..6).for_each(simulate);
    let counts = COUNTS.take();
    assert!(counts.values().all(|count| *count > 0), "{counts:#?}");
}

#[test]
fn seed_determines_the_run() {
    let outcome = async || {
        let mut simulation = Simulation::new(1).await;
        simulation.run_with_faults(STEP_COUNT / 3).await;
        (simulation.cluster.snapshot().files, random_id())
    };
    assert!(run(1, outcome()) == run(1, outcome()));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "takes several minutes"]
    fn many_seeds() {
        let seeds = std::env::var("TREERING_SEEDS").unwrap_or("6..300".to_owned());
        let (first, end) = seeds.split_once("..").expect("TREERING_SEEDS must be FIRST..END");
        (first.parse().unwrap()..end.parse().unwrap()).for_each(simulate);
        println!("{:#?}", COUNTS.take());
    }
}
