//! The event log: one line for each change that an operator needs to know about.
//!
//! Events are the differences between successive observations of the metadata, the failure
//! detector and the storage engine. Every node logs what it observes, so any one log shows the
//! history of the cluster while that node was running.

mod archive;
mod event;
mod health;
mod metadata;

use archive::ArchiveLog;
pub(crate) use event::Event;
use health::{Health, HealthLog};
use metadata::MetadataLog;
use std::sync::Arc;
use std::time::Duration;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::task::run_blocking;
use treering_dataplane::driver::Driver;
use treering_meta::Meta;
use treering_replication::base::ids::NodeId;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Logs the events of the cluster and of this node until the node shuts down.
pub async fn log_events(meta: Meta, driver: Arc<Driver>, clock: Clock) {
    tokio::join!(
        log_metadata_events(&meta, driver.inspect(|node| node.id()), clock),
        log_health_events(&meta, driver, clock)
    );
}

async fn log_metadata_events(meta: &Meta, node: NodeId, clock: Clock) {
    let mut states = meta.watch();
    // A new node replays the Raft log from before it joined. Do not log those changes as events.
    let first_state = states.wait_for(|state| state.cluster.node(node).is_some()).await;
    let Ok(first_state) = first_state.map(|state| Arc::clone(&state)) else { return };
    let (mut log, events) = MetadataLog::start(node, first_state, clock.elapsed());
    publish(meta, clock, events);
    while states.changed().await.is_ok() {
        let state = Arc::clone(&states.borrow_and_update());
        publish(meta, clock, log.observe(state, clock.elapsed()));
    }
}

async fn log_health_events(meta: &Meta, driver: Arc<Driver>, clock: Clock) {
    let (mut log, started_at) = (HealthLog::default(), clock.elapsed());
    let mut archive_log = ArchiveLog::new(driver.now_ms());
    // A strong reference would keep the driver's threads alive after the shutdown.
    let weak_driver = Arc::downgrade(&driver);
    drop(driver);
    while let Some(driver) = weak_driver.upgrade() {
        publish(meta, clock, archive_log.observe(&meta.archive(), driver.now_ms()));
        let observer = meta.clone();
        // The storage engine's health report may have to wait for a manifest write.
        let observing = run_blocking(move || {
            let health = Health::observe(&observer, &driver);
            (!driver.is_draining()).then_some(health)
        });
        let Some(health) = observing.await else { return };
        publish(meta, clock, log.observe(health, clock.elapsed() - started_at));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Logs `events`, and keeps them for the status.
pub(crate) fn publish(meta: &Meta, clock: Clock, events: Vec<Event>) {
    for event in events {
        let (severity, text) = match event {
            Event::Info(line) => {
                tracing::info!("{line}");
                ("info", line)
            }
            Event::Warn(line) => {
                tracing::warn!("{line}");
                ("warning", line)
            }
            Event::Error(line) => {
                tracing::error!("{line}");
                ("error", line)
            }
        };
        meta.observations().add_event(clock.now().wall_us / 1000, severity, text);
    }
}
