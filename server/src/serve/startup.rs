//! Opens the data directory and establishes which node it belongs to.

use crate::admission::MemoryPlan;
use crate::base::clock::Clock;
use crate::base::error::{Error, Result};
use crate::meta::{Address, StoredMeta};
use crate::net::tls::Certificates;
use crate::node::backup::checkpoint;
use crate::node::identity::{self, Applicant, Identity};
use crate::node::membership::copy_check::{CopyCheck, Verdict};
use crate::node::membership::rebuild::Rebuild;
use crate::settings::{Scaling, Settings};
use std::sync::Arc;
use tokio::net::TcpListener;
use treering_lsm::{Db, Options};
use treering_replication::version::Record;

/// Opens the database and returns the node's identity, as [`identity::identify`] does. A stale copy
/// is first set aside, and the node joins again.
pub(super) async fn open_and_identify(
    settings: &Settings,
    scaling: &Scaling,
    address: &mut Address,
    (peer_listener, certificates): (&TcpListener, &Option<Arc<Certificates>>),
    clock: Clock,
) -> Result<(Db, Identity)> {
    let (dialer, founders) = (settings.dialer(), &scaling.founders[..]);
    let mut rebuilding = Rebuild::resume(settings)?;
    let mut db = open(settings)?;
    if let Some((identity, last_address)) = identity::stored(&db, settings)? {
        let stored = StoredMeta::load(&db, clock).map_err(Error::Refused)?;
        check_usages(certificates, stored.state.addresses.len() > 1)?;
        let dialer = &dialer;
        let check = CopyCheck { identity, stored, last_address, settings, founders, dialer };
        let verdict = tokio::select! {
            verdict = check.run() => verdict?,
            never = reject_connections(peer_listener) => match never {},
        };
        drop(check);
        match verdict {
            Verdict::Start => {}
            Verdict::Rebuild(rebuild) => {
                rebuild.begin(&settings.data)?;
                let path = settings.data.clone();
                db.close().map_err(|source| Error::Database { path, source })?;
                rebuilding = Rebuild::resume(settings)?;
                db = open(settings)?;
            }
        }
    } else {
        let seeds = &rebuilding.as_ref().unwrap_or(settings).join;
        check_usages(certificates, !seeds.is_empty() || !founders.is_empty())?;
    }
    let applicant = Applicant::new(rebuilding.as_ref().unwrap_or(settings), founders, &dialer)?;
    let identity = tokio::select! {
        // A node that has an identity must not respond as a newcomer.
        biased;
        identity = identity::identify_as(&db, &applicant, address) => identity?,
        never = applicant.respond(peer_listener, certificates.as_deref()) => match never {},
    };
    if rebuilding.is_some() {
        Rebuild::finish(&settings.data)?;
    }
    Ok((db, identity))
}

/// Checks that other nodes can accept this node's certificate. A single node works without that.
fn check_usages(certificates: &Option<Arc<Certificates>>, has_peers: bool) -> Result<()> {
    match certificates.as_deref().map_or(Ok(()), Certificates::check_node_usages) {
        Err(error) if !has_peers => {
            tracing::warn!("no other node can join this one: {error}");
            Ok(())
        }
        checked => checked,
    }
}

/// Closes the connections of clients once the startup takes long, so that they try another node.
pub(super) async fn reject_clients(listener: &TcpListener) -> std::convert::Infallible {
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    reject_connections(listener).await
}

/// Closes incoming connections, so that nodes that start together do not wait for each other.
async fn reject_connections(listener: &TcpListener) -> std::convert::Infallible {
    while listener.accept().await.is_ok() {}
    // The peers then run into their timeouts instead.
    std::future::pending().await
}

fn open(settings: &Settings) -> Result<Db> {
    checkpoint::check_unmarked(&settings.data)?;
    crate::base::directory::create_private(&settings.data).map_err(Error::file(&settings.data))?;
    let mut options = Options::default();
    options.memory_limit = MemoryPlan::new(settings.memory).engine_bytes;
    options.blob_inline_length = Some(Record::stored_head_length);
    Db::open(&settings.data, options)
        .map_err(|source| Error::Database { path: settings.data.clone(), source })
}
