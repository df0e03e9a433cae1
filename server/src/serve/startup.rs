//! Opens the data directory and establishes which node it belongs to.

use super::corruption;
use crate::node::backup::checkpoint;
use crate::node::engine_format;
use crate::node::identity::{self, Applicant, Identity};
use crate::node::membership::copy_check::CopyCheck;
use crate::node::membership::member_file::Member;
use crate::node::membership::rebuild::{Rebuild, Rejoin};
use crate::settings::{ScalingSettings, Settings};
use rustix::fs::{FlockOperation, flock, statvfs};
use rustix::io::Errno;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;
use treering_dataplane::admission::MemoryPlan;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::directory::create_private;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::tls::Certificates;
use treering_lsm::{Db, Options};
use treering_meta::{Address, StoredMeta};
use treering_replication::cluster::ClusterVersion;
use treering_replication::version::Record;

/// The pause between two attempts to rejoin after corruption.
const REJOIN_INTERVAL: Duration = Duration::from_secs(1);
/// A corrupt node that can still run does so after this many attempts, and tries again later.
const REJOIN_ATTEMPT_COUNT: u32 = 10;
/// The pause between two checks of a full disk.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A node tries to rejoin after this many checks, even if its disk still appears full.
const SPACE_POLL_COUNT_MAX: u32 = 20;
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Opens the database and returns the node's identity, as [`identity::identify`] does. A stale copy
/// or a corrupt database is first set aside, and the node joins again. The last result is true if
/// the node has replaced a corrupt database.
pub(super) async fn open_and_identify(
    settings: &Settings,
    scaling: &ScalingSettings,
    address: &mut Address,
    (peer_listener, certificates): (&TcpListener, &Option<Arc<Certificates>>),
    clock: Clock,
) -> Result<(Db, Identity, bool)> {
    let (dialer, founders) = (settings.dialer(), &scaling.founders[..]);
    let _lock = lock_directory(&settings.data)?;
    let inspector = Inspector { settings, founders, dialer: &dialer, certificates, clock };
    let mut is_rebuilding = Rebuild::has_begun(&settings.data);
    loop {
        match try_identify(&inspector, address, peer_listener, &mut is_rebuilding).await {
            // A rebuild can continue from any step, as it does after a crash.
            Err(error) if is_rebuilding && error.is_disk_full() => {
                tracing::warn!(
                    %error,
                    "waiting to rebuild this node, because its disk is full; free some space"
                );
                wait_for_space(&settings.data, peer_listener).await;
            }
            result => return result,
        }
    }
}

async fn wait_for_space(data: &Path, peer_listener: &TcpListener) {
    for _ in 0..SPACE_POLL_COUNT_MAX {
        let Err(_elapsed) = timeout(SPACE_POLL_INTERVAL, reject_connections(peer_listener)).await;
        if !statvfs(data).is_ok_and(|it| it.f_bavail * it.f_frsize < FREE_BYTES_MIN) {
            return;
        }
    }
}

/// One attempt of [`open_and_identify`]. Sets `is_rebuilding` once it has decided on a rebuild.
async fn try_identify(
    inspector: &Inspector<'_>,
    address: &mut Address,
    peer_listener: &TcpListener,
    is_rebuilding: &mut bool,
) -> Result<(Db, Identity, bool)> {
    let Inspector { settings, founders, dialer, certificates, .. } = *inspector;
    let mut rebuilding = Rebuild::resume(settings)?;
    let contents = tokio::select! {
        biased;
        contents = inspector.inspect() => contents?,
        never = reject_connections(peer_listener) => match never {},
    };
    let db = match contents {
        Contents::Member(db) => db,
        Contents::Empty(db) => {
            let seeds = &rebuilding.as_ref().map_or(settings, |it| &it.settings).join;
            check_usages(certificates, !seeds.is_empty() || !founders.is_empty())?;
            db
        }
        Contents::Useless(rebuild) => {
            *is_rebuilding = true;
            rebuild.begin(&settings.data)?;
            rebuilding = Rebuild::resume(settings)?;
            open(settings)?
        }
    };
    let applicant = match &rebuilding {
        Some(Rejoin { settings, cluster, .. }) => {
            StoredMeta::create(&db).map_err(|source| inspector.database_error(source))?;
            Rebuild::restore_other_files(&settings.data)?;
            Applicant::new(settings, founders, dialer)?.only_in(*cluster)
        }
        None => Applicant::new(settings, founders, dialer)?,
    };
    let identity = tokio::select! {
        // A node that has an identity must not respond as a newcomer.
        biased;
        identity = identity::identify_as(&db, &applicant, address) => identity?,
        never = applicant.respond(peer_listener, certificates.as_deref()) => match never {},
    };
    if rebuilding.is_some() {
        Rebuild::finish(&settings.data)?;
    }
    Ok((db, identity, rebuilding.is_some_and(|it| it.is_corrupt)))
}

/// Creates the data directory, and keeps other processes from starting on it. The database has its
/// own lock, but is closed while the node waits to rejoin or moves its files.
fn lock_directory(data: &Path) -> Result<File> {
    let opened = create_private(data).and_then(|()| File::open(data));
    let directory = opened.map_err(Error::file(data))?;
    match flock(&directory, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err(Error::Refused(format!(
            "another process is starting from {}; stop it, or use another data directory",
            data.display()
        ))),
        // Some network file systems cannot lock a directory, and still lock the database.
        _ => Ok(directory),
    }
}

/// The contents of a data directory.
enum Contents {
    /// The node has no identity yet.
    Empty(Db),
    Member(Db),
    /// The database is stale or corrupt. It is closed.
    Useless(Rebuild),
}

/// Opens a data directory, and checks with the peers whether the node may run from it.
struct Inspector<'a> {
    settings: &'a Settings,
    founders: &'a [String],
    dialer: &'a Dialer,
    certificates: &'a Option<Arc<Certificates>>,
    clock: Clock,
}

impl Inspector<'_> {
    async fn inspect(&self) -> Result<Contents> {
        use treering_lsm::Error::{Corruption, NotADatabase};
        let db = match open(self.settings) {
            Err(
                error @ Error::Database { source: Corruption { .. } | NotADatabase { .. }, .. },
            ) => {
                return self.replace_unreadable(error).await;
            }
            opened => opened?,
        };
        let check = match self.load(&db) {
            Ok(Some(check)) => check,
            Ok(None) => return Ok(Contents::Empty(db)),
            Err(error) if corruption::explain_failure(&db).is_some() => {
                self.close(db)?;
                return self.replace_unreadable(error).await;
            }
            Err(error) => return Err(error),
        };
        check_usages(self.certificates, check.member.has_peers())?;
        let recorded = Member::read(&self.settings.data);
        let recorded = recorded.filter(|member| member.identity == check.member.identity);
        let mut rebuild = None;
        if let Some(cause) = recorded.and_then(|member| member.corruption) {
            rebuild = plan_rejoin(&check, &cause, REJOIN_ATTEMPT_COUNT).await?;
        }
        if rebuild.is_none() {
            rebuild = check.run().await?;
        }
        drop(check);
        match rebuild {
            Some(rebuild) => self.close(db).map(|()| Contents::Useless(rebuild)),
            None => Ok(Contents::Member(db)),
        }
    }

    /// Returns `None` if the node has no identity.
    fn load(&self, db: &Db) -> Result<Option<CopyCheck<'_>>> {
        let stored = identity::stored(db).map_err(|source| self.database_error(source))?;
        let Some((identity, last_address)) = stored else { return Ok(None) };
        let stored = StoredMeta::load(db, self.clock).map_err(Error::Refused)?;
        let check = self.check(Member::new(identity, &stored.state));
        Ok(Some(CopyCheck { stored: Some(stored), last_address: Some(last_address), ..check }))
    }

    fn check(&self, member: Member) -> CopyCheck<'_> {
        let Inspector { settings, founders, dialer, .. } = *self;
        CopyCheck { member, stored: None, last_address: None, settings, founders, dialer }
    }

    /// Waits until the peers can replace a database that is corrupt. Returns `error` if the node is
    /// not known to have any.
    async fn replace_unreadable(&self, error: Error) -> Result<Contents> {
        let Some(member) = Member::read(&self.settings.data).filter(Member::has_peers) else {
            return Err(error);
        };
        tracing::error!(
            %error,
            "the database is unreadable; this node replaces it by itself if its peers are intact"
        );
        let check = self.check(member);
        let rebuild = plan_rejoin(&check, "the database is unreadable", u32::MAX).await?;
        rebuild.map(Contents::Useless).ok_or(error)
    }

    /// Closes a database that the node has not written to, so a full disk loses nothing.
    fn close(&self, db: Db) -> Result<()> {
        let closed = db.close().map_err(|source| self.database_error(source));
        closed.or_else(|error| if error.is_disk_full() { Ok(()) } else { Err(error) })
    }

    fn database_error(&self, source: treering_lsm::Error) -> Error {
        Error::Database { path: self.settings.data.clone(), source }
    }
}

/// Returns the rebuild of a corrupt node, or `None` if every attempt finds an obstacle.
async fn plan_rejoin(check: &CopyCheck<'_>, cause: &str, count: u32) -> Result<Option<Rebuild>> {
    let mut last_obstacle = String::new();
    for _ in 0..count {
        let obstacle = match check.plan_rejoin().await? {
            Ok(rebuild) => return Ok(Some(rebuild)),
            Err(obstacle) => obstacle,
        };
        if obstacle != last_obstacle {
            tracing::warn!("{cause}; waiting to rebuild this node, because {obstacle}");
        }
        last_obstacle = obstacle;
        tokio::time::sleep(REJOIN_INTERVAL).await;
    }
    Ok(None)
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
    tokio::time::sleep(Duration::from_secs(1)).await;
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
    let mut options = Options::default();
    options.memory_limit = MemoryPlan::new(settings.memory).engine_bytes;
    options.blob_inline_length = Some(Record::stored_head_length);
    options.format_version = Some(engine_format::of(ClusterVersion::default()));
    Db::open(&settings.data, options)
        .map_err(|source| Error::Database { path: settings.data.clone(), source })
}
