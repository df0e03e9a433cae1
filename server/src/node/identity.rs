//! Node identity and cluster bootstrap.
//!
//! On its first start, a node either bootstraps a new cluster or joins an existing one. The
//! resulting cluster ID and node ID are stored in the data directory and reused on every later
//! start.
//!
//! | Settings | An empty node |
//! | --- | --- |
//! | Neither `--join` nor `--founders` | Bootstraps a cluster |
//! | `--join` | Waits until it can join through a seed |
//! | `--founders` | Also joins through the founders; the first one may bootstrap a cluster |

mod applicant;
mod founding;
mod ids;
mod join;
mod responder;
mod survey;

pub use ids::{Identity, random_id};
pub use join::joining;

pub(crate) use applicant::Applicant;

use crate::settings::Settings;
use applicant::Admission;
use serde::{Deserialize, Serialize};
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::wire::peer::HelloRequest;
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::hello::hello;
use treering_lsm::{Db, Keyspace, ReadOptions, WriteOptions};
use treering_meta::{Address, decode, encode};
use treering_replication::base::ids::NodeId;
use treering_replication::storage::open_without_blobs;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::random_id as draw;

pub(crate) const KEYSPACE: &str = "identity";
const KEY: &[u8] = b"identity";
const ADDRESS_KEY: &[u8] = b"address";

/// The identity record in the data directory.
#[derive(Debug, Deserialize, Serialize)]
enum StoredIdentity {
    /// The node has requested to join, and the cluster may have accepted it. Reusing `ticket` makes
    /// the retry after a restart idempotent.
    Joining { ticket: u64 },
    /// The node has joined or bootstrapped a cluster.
    Known(Identity),
}

/// Returns the node's stored identity. On the first start, creates the identity of a new cluster or
/// joins an existing one. It waits for as long as no seed can admit the node.
///
/// Also sets `address.moves`, the address version, which increases whenever the node starts with a
/// different address.
///
/// # Errors
/// [`Error::Refused`] if the cluster rejects the node. It is safe to restart the node, which
/// resumes the join.
pub async fn identify(
    db: &Db,
    settings: &Settings,
    address: &mut Address,
    dialer: &Dialer,
) -> Result<Identity> {
    identify_as(db, &Applicant::new(settings, &[], dialer)?, address).await
}

/// Like [`identify`], for a node that may have founders.
pub(crate) async fn identify_as(
    db: &Db,
    applicant: &Applicant<'_>,
    address: &mut Address,
) -> Result<Identity> {
    let settings = applicant.settings;
    let database_error = |source| Error::Database { path: settings.data.clone(), source };
    let keyspace = open_without_blobs(db, KEYSPACE).map_err(database_error)?;
    let stored = keyspace.get(KEY).map_err(database_error)?;
    let stored = stored.map(|bytes| {
        postcard::from_bytes::<StoredIdentity>(&bytes).map_err(|_| {
            Error::Refused(
                "the node identity in the data directory was written by a newer version of \
                 Treering; start the node with that version"
                    .to_owned(),
            )
        })
    });
    let save = |stored: &StoredIdentity| {
        let bytes = postcard::to_allocvec(stored).expect("an identity is serializable");
        keyspace.put_with(KEY, &bytes, &WriteOptions::sync()).map_err(database_error)
    };
    let old_address = keyspace.get(ADDRESS_KEY).map_err(database_error)?;
    let old_address: Address = old_address.and_then(|bytes| decode(&bytes)).unwrap_or_default();
    let has_address_changed =
        (&old_address.peer, &old_address.client) != (&address.peer, &address.client);
    address.moves = old_address.moves + u64::from(has_address_changed);
    let save_address = || match has_address_changed {
        // Persist the address before advertising it. Otherwise a crash could give two different
        // addresses the same version.
        true => keyspace.put_with(ADDRESS_KEY, &encode(address), &WriteOptions::sync()),
        false => Ok(()),
    };
    let admission = match stored.transpose()? {
        Some(StoredIdentity::Known(identity)) => {
            save_address().map_err(database_error)?;
            return Ok(identity);
        }
        None if !applicant.has_seeds() => Admission::Bootstrap,
        Some(StoredIdentity::Joining { .. }) if !applicant.has_seeds() => {
            return Err(Error::Refused(format!(
                "{} belongs to a node that has not finished joining a cluster; restart with \
                 --join, or empty the directory to start a new cluster",
                settings.data.display()
            )));
        }
        joining => {
            let ticket = match joining {
                Some(StoredIdentity::Joining { ticket }) => Some(ticket),
                _ => None,
            };
            let save_ticket = |ticket| save(&StoredIdentity::Joining { ticket });
            save_address().map_err(database_error)?;
            applicant.apply(address, ticket, save_ticket).await?
        }
    };
    let identity = match admission {
        Admission::Joined(identity) => identity,
        Admission::Bootstrap => {
            check_can_bootstrap(db, &keyspace, settings)?;
            save_address().map_err(database_error)?;
            Identity { cluster: random_id()?, node: NodeId(1), is_founder: true }
        }
    };
    save(&StoredIdentity::Known(identity))?;
    Ok(identity)
}

/// Returns the identity and the last peer address of a node that has joined a cluster before.
/// Writes nothing, and leaves unreadable records for [`identify`] to report.
pub(crate) fn stored(db: &Db) -> treering_lsm::Result<Option<(Identity, String)>> {
    let Ok(keyspace) = db.keyspace(KEYSPACE) else { return Ok(None) };
    let address = keyspace.get(ADDRESS_KEY)?;
    let address: Address = address.and_then(|bytes| decode(&bytes)).unwrap_or_default();
    Ok(match keyspace.get(KEY)?.and_then(|bytes| postcard::from_bytes(&bytes).ok()) {
        Some(StoredIdentity::Known(identity)) => Some((identity, address.peer)),
        _ => None,
    })
}

/// Checks that the node may bootstrap a new cluster: `--replace` is not set, and the database does
/// not hold another application's data.
fn check_can_bootstrap(db: &Db, identity_keyspace: &Keyspace, settings: &Settings) -> Result<()> {
    if settings.replace.is_some() {
        let detail =
            "requires --join, because the node must join the cluster of the node that it replaces";
        return Err(Error::setting("replace", detail));
    }
    let names = db.keyspace_names();
    let is_foreign = |name: &String| *name != identity_keyspace.name() && name != "default";
    let entries = db.default_keyspace().range(.., &ReadOptions::default());
    let is_used = entries.is_ok_and(|mut entries| entries.next().is_some());
    if names.iter().any(is_foreign) || is_used {
        return Err(Error::Refused(format!(
            "{} contains a database that was not created by a Treering server; choose another \
             directory with --data",
            settings.data.display()
        )));
    }
    Ok(())
}

/// Checks that the seed nodes belong to this node's cluster, so that a node with its own data is
/// not mistaken for a member of another cluster.
///
/// Call this only for a single-node cluster. In a larger one, a stale seed address may legitimately
/// belong to another cluster by now.
///
/// # Errors
/// [`Error::Refused`] if a seed node belongs to a different cluster.
pub async fn check_cluster(identity: Identity, settings: &Settings, dialer: &Dialer) -> Result<()> {
    for seed in &settings.join {
        // Unreachable seeds are ignored.
        if let Ok(response) = hello(dialer, seed, HelloRequest::default()).await
            && response.cluster != identity.cluster
        {
            return Err(Error::Refused(format!(
                "{} belongs to a different cluster than {:?}, the cluster of {seed}; choose an \
                 empty directory with --data, or omit --join",
                settings.data.display(),
                response.cluster_name
            )));
        }
    }
    Ok(())
}
