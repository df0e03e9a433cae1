//! The work of the metadata leader. Its parts are loops on one thread, so that a slow target, base
//! or tablet delays only the loop that needs it.
//!
//! ```text
//! holds ─ surveys ─→ log  ┬ tasks ─→ workers ─ files ─→ draft ─→ session: commit ─→ sweep
//!   ↑                base ┘                                         │
//!   └────────────────────── the committed positions ────────────────┘
//! ```

mod base;
mod context;
mod dispatcher;
mod draft;
mod errors;
mod handover;
mod holds;
mod log;
mod scope;
mod session;
mod sweep;

use crate::cluster::access::update_record;
use crate::cluster::{Host, Record};
use context::{Context, POLL_INTERVAL};
use errors::Source;
use holds::Holds;
use std::convert::Infallible;
use tokio::time::sleep;

/// Keeps the archive up to date while it is running. The metadata leader polls this future, and
/// drops it when its term ends. It is safe if several nodes do so at once.
pub async fn coordinate(host: &dyn Host) -> Infallible {
    loop {
        let record = host.record();
        let is_same = |other: &Record| {
            (other.is_running, other.run_id, other.hold_id, &other.settings)
                == (record.is_running, record.run_id, record.hold_id, &record.settings)
                && other.shift == record.shift
        };
        let change = async {
            while is_same(&host.record()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = change => {}
            () = follow(host, &record) => sleep(POLL_INTERVAL).await,
        }
    }
}

async fn follow(host: &dyn Host, record: &Record) {
    let Some(hold_id) = record.hold_id else { return std::future::pending().await };
    if !record.is_running {
        return release(host, hold_id).await;
    }
    let (context, holds) = (Context::new(host, record), Holds::new(hold_id));
    let sessions = async {
        loop {
            let Err(error) = session::run(&context, &holds).await;
            context.errors.set(Source::Catalog, &error);
            context.pause().await;
        }
    };
    let publishing = context.publish(|| holds.backlog_bytes());
    tokio::join!(holds.run(&context), publishing, handover::run(&context), sessions);
}

/// Ends the holds of an archive that has stopped. After an error, the caller tries again.
async fn release(host: &dyn Host, hold_id: u64) {
    // The first update shows that this node knows of every start, and lets renewals finish.
    let is_current = update_record(host, |_| Ok(())).await.is_ok() && !host.record().is_running;
    let run_id = host.record().run_id;
    let forget = |record: &mut Record| {
        record.hold_id.take_if(|_| record.run_id == run_id);
        Ok(())
    };
    let is_released = is_current && holds::release(host, hold_id).await;
    if !is_released || update_record(host, forget).await.is_err() {
        sleep(host.record().settings.round()).await;
    }
}
