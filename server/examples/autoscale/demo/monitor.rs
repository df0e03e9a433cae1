//! Polls the cluster, prints the autoscaler's events and counts the replicas that move.

use super::Result;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use treering_client::proto::admin_client::AdminClient;
use treering_client::proto::autoscale_client::AutoscaleClient;
use treering_client::proto::{
    AutoscaleSettings, AutoscaleStatus, CreateKeyspaceRequest, DropKeyspaceRequest,
    GetAutoscaleRequest, StatusRequest, StatusResponse, autoscale_status,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The cluster status costs every node CPU, so it is fetched less often.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Monitor {
    start: Instant,
    channels: Vec<Channel>,
    pub(super) autoscale: AutoscaleStatus,
    pub(super) cluster: StatusResponse,
    cluster_fetched_at: Instant,
    printed: Vec<autoscale_status::Event>,
    /// The current and the incoming replicas of each tablet.
    replicas: Vec<BTreeSet<u64>>,
    /// How often a node has become a replica of a tablet, even if the copy was then abandoned.
    pub(super) moved_count: usize,
}

impl Monitor {
    pub(super) fn new(addresses: &[String]) -> Result<Monitor> {
        let connect = |address| Ok(Endpoint::try_from(format!("http://{address}"))?.connect_lazy());
        Ok(Monitor {
            start: Instant::now(),
            channels: addresses.iter().map(connect).collect::<Result<_>>()?,
            autoscale: AutoscaleStatus::default(),
            cluster: StatusResponse::default(),
            cluster_fetched_at: Instant::now(),
            printed: Vec::new(),
            replicas: Vec::new(),
            moved_count: 0,
        })
    }

    /// Prints a line of the timeline.
    pub(super) fn log(&self, text: &str) {
        println!("{:6.1} s  {text}", self.start.elapsed().as_secs_f64());
    }

    pub(super) async fn configure(&self, settings: AutoscaleSettings) -> Result<()> {
        AutoscaleClient::new(self.channels[0].clone()).configure_autoscale(settings).await?;
        Ok(())
    }

    /// Replaces the default keyspace with an empty one that has `tablets` tablets.
    pub(super) async fn recreate_keyspace(&mut self, tablets: u32) -> Result<()> {
        let (mut client, name) = (AdminClient::new(self.channels[0].clone()), "default".to_owned());
        client
            .drop_keyspace(DropKeyspaceRequest { name: name.clone(), refuse_loss: false })
            .await?;
        let request = CreateKeyspaceRequest { name, tablets, replicas: 3, ..Default::default() };
        client.create_keyspace(request).await?;
        self.reset();
        Ok(())
    }

    /// Discards all observations so far.
    pub(super) fn reset(&mut self) {
        (self.autoscale, self.cluster) = Default::default();
    }

    /// Waits briefly, and polls. After a failure, the next poll tries another node.
    pub(super) async fn poll(&mut self) {
        sleep(POLL_INTERVAL).await;
        if !matches!(timeout(CALL_TIMEOUT, self.fetch()).await, Ok(Ok(()))) {
            self.channels.rotate_left(1);
        }
    }

    async fn fetch(&mut self) -> Result<()> {
        let mut client = AutoscaleClient::new(self.channels[0].clone());
        self.autoscale = client.get_autoscale(GetAutoscaleRequest {}).await?.into_inner();
        for event in &self.autoscale.history {
            if !self.printed.contains(event) {
                self.log(&format!("[{}] {}", event.kind, event.text));
                self.printed.push(event.clone());
            }
        }
        if self.cluster_fetched_at.elapsed() >= STATUS_INTERVAL {
            let mut client = AdminClient::new(self.channels[0].clone());
            let status = client.status(StatusRequest::default()).await?.into_inner();
            self.cluster_fetched_at = Instant::now();
            if status.epoch >= self.cluster.epoch {
                self.cluster = status;
                self.count_moves();
            }
        }
        Ok(())
    }

    fn count_moves(&mut self) {
        let tablets = self.cluster.keyspaces.iter().flat_map(|keyspace| &keyspace.tablets);
        let replicas = tablets.map(|it| it.members.iter().chain(&it.moves_to).copied().collect());
        let replicas: Vec<BTreeSet<u64>> = replicas.collect();
        let added =
            replicas.iter().zip(&self.replicas).map(|(new, old)| new.difference(old).count());
        self.moved_count += added.sum::<usize>();
        self.replicas = replicas;
    }

    pub(super) fn replica_count(&self) -> usize {
        self.replicas.iter().map(BTreeSet::len).sum()
    }

    /// Returns the CPU utilization of each node that has reported one.
    pub(super) fn utilizations(&self) -> Vec<f64> {
        let loads = self.cluster.nodes.iter().filter_map(|node| node.load.as_ref());
        loads.map(|load| f64::from(load.cpu_permille) / 1000.0).collect()
    }

    pub(super) fn phase(&self) -> &str {
        self.autoscale.step.as_ref().map_or("", |step| &step.phase)
    }

    /// Returns true if the cluster has a leader and `count` data nodes, all of which are running.
    pub(super) fn is_up_with(&self, count: usize) -> bool {
        let nodes = &self.cluster.nodes;
        self.autoscale.leader != 0
            && nodes.len() == count
            && nodes.iter().all(|node| !node.is_down && node.weight > 0 && node.load.is_some())
    }

    /// Like [`Monitor::is_up_with`], and nothing is changing.
    pub(super) fn is_steady_at(&self, count: usize) -> bool {
        self.is_up_with(count)
            && self.autoscale.step.is_none()
            && self.cluster.keyspaces.iter().all(|keyspace| keyspace.moves_left == 0)
    }
}
