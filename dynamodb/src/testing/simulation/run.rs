//! The phases of one run.

use super::checks::{Check, Checked, check_table, require};
use super::defect::Defect;
use super::gateways::Gateways;
use super::network::{Conditions, Counts, DELAY_MS_MAX, Network};
use super::workload::{Client, DUE_S_MAX, History, STABLE, VOLATILE};
use crate::base::host::Host;
use crate::model::layout::{DATA, PENDING, catalog, sort_key};
use crate::model::schema::STREAM_RETENTION_MS;
use crate::testing::requests::{list, number};
use futures_util::future::{join_all, join4};
use parking_lot::Mutex;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, advance, sleep};
use treering_replication::base::ids::KeyspaceId;
use treering_replication::storage::{Key, PageLimits, Span};

const ROUND_COUNT: usize = 2;
const ROUND: Duration = Duration::from_secs(6);
const CLIENT_COUNT: usize = 5;
/// Maintenance must complete its work in this time, after all requests have arrived and all items
/// are due. It includes the 10 s for which garbage is kept.
const SETTLING_TIME: Duration = Duration::from_secs(20);

struct Run {
    network: Arc<Network>,
    gateways: Gateways,
    history: Mutex<History>,
}

pub(super) fn simulate(seed: u64, defect: Option<Defect>) -> Checked<Counts> {
    println!("seed {seed}");
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().unwrap().block_on(async {
        let network = Arc::new(Network::new(seed, defect));
        let gateways = Gateways::new(Arc::clone(&network));
        let run = Run { network, gateways, history: Mutex::default() };
        run.client().create_table(STABLE).await;
        for round in 1..=ROUND_COUNT {
            run.client().create_table(VOLATILE).await;
            run.write_under_faults().await;
            if round == ROUND_COUNT {
                run.check_rising_lag().await?;
            }
            run.check_settled().await?;
        }
        run.check_deletion().await?;
        Ok(run.network.counts.lock().clone())
    })
}

impl Run {
    fn client(&self) -> Client<'_> {
        Client::new(&self.gateways, &self.history)
    }

    async fn write_under_faults(&self) {
        *self.network.conditions.lock() = Conditions::Faulty(20 << self.network.below(3));
        let end = Instant::now() + ROUND;
        let continues = async |pause_ms_max| {
            sleep(Duration::from_millis(self.network.below(pause_ms_max))).await;
            Instant::now() < end
        };
        let writers = (0..CLIENT_COUNT).map(|_| async {
            while continues(100).await {
                self.client().write().await;
            }
        });
        let administrators = (0..2).map(|_| async {
            while continues(1600).await {
                self.client().change_table().await;
            }
        });
        let crashes = async {
            while continues(5000).await {
                self.gateways.crash_one();
            }
        };
        let splits = async {
            while continues(5000).await {
                self.network.host.split_to(2 << self.network.below(5));
            }
        };
        join4(join_all(writers), join_all(administrators), crashes, splits).await;
    }

    async fn check_rising_lag(&self) -> Checked {
        *self.network.conditions.lock() = Conditions::IndexesUnavailable;
        self.network.host.storage(KeyspaceId(0)).stale_follower = None;
        let key = number(999);
        let input = json!({"TableName": STABLE, "Item": {"h": key, "r": key, "a": key, "b": key}});
        self.gateways.call("PutItem", input).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        let lag_ms = self.gateways.lag_ms();
        require(Check::Lag, lag_ms >= Some(8000), || format!("{lag_ms:?} ms after 10 s"))
    }

    async fn tables(&self) -> Vec<String> {
        let output = self.gateways.call("ListTables", json!({})).await.unwrap();
        list(&output["TableNames"]).iter().map(|it| it.as_str().unwrap().to_owned()).collect()
    }

    /// Returns the keys of all records that have not expired.
    fn stored_keys(&self) -> impl Iterator<Item = Key> {
        let (all, now_ms) = (Span::prefix(&[]), self.network.host.now_ms());
        let storage = self.network.host.storage(KeyspaceId(0));
        storage
            .leader
            .scan(&all, PageLimits::UNLIMITED, now_ms)
            .entries
            .into_iter()
            .map(|it| it.key)
    }

    async fn check_settled(&self) -> Checked {
        *self.network.conditions.lock() = Conditions::Healthy;
        sleep(Duration::from_millis(DELAY_MS_MAX.max(1000 * DUE_S_MAX)) + SETTLING_TIME).await;
        let mut expected = 0;
        for name in self.tables().await {
            expected += check_table(&self.gateways, &self.history, &name).await?;
        }
        let lag_ms = self.gateways.lag_ms();
        require(Check::Lag, lag_ms == Some(0), || format!("{lag_ms:?} ms without writes"))?;
        let count = |kind| self.stored_keys().filter(|key| sort_key(key)[0] == kind).count();
        let [data, pending] = [DATA, PENDING].map(count);
        require(Check::Garbage, (data, pending) == (expected, 0), || {
            format!("{expected} items and entries have {data} records, and {pending} are pending")
        })
    }

    async fn check_deletion(&self) -> Checked {
        for name in self.tables().await {
            self.gateways.call("DeleteTable", json!({"TableName": name})).await.unwrap();
        }
        *self.network.conditions.lock() = Conditions::Faulty(40);
        advance(Duration::from_millis(STREAM_RETENTION_MS)).await;
        sleep(ROUND).await;
        *self.network.conditions.lock() = Conditions::Healthy;
        sleep(SETTLING_TIME).await;
        let left = self.stored_keys().find(|it| sort_key(it)[0] != b'f' && *it != catalog::epoch());
        require(Check::Garbage, left.is_none(), || format!("{left:?} outlives its table"))?;
        let lag_ms = self.gateways.lag_ms();
        require(Check::Lag, lag_ms.is_none(), || format!("{lag_ms:?} ms without tables"))
    }
}
