//! Node identity and cluster bootstrap.
//!
//! On its first start, a node either bootstraps a new cluster or joins an existing one through the
//! seed nodes in `--join`. The resulting cluster ID and node ID are stored in the data directory
//! and reused on every later start.

use crate::base::error::{Error, Result};
use crate::base::wire::peer::peer_client::PeerClient;
use crate::base::wire::peer::{HelloRequest, ProposeRequest};
use crate::meta::{Address, Change, Outcome, decode, encode};
use crate::net::dial::Dialer;
use crate::net::hello::hello;
use crate::settings::Settings;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tonic::Code;
use treering_lsm::{Db, Keyspace, KeyspaceOptions, ReadOptions, WriteOptions};
use treering_replication::base::ids::NodeId;

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::random_id as draw;

const KEYSPACE: &str = "identity";
const KEY: &[u8] = b"identity";
const ADDRESS_KEY: &[u8] = b"address";

/// The number of attempts to join a cluster that is still bootstrapping.
const JOIN_ATTEMPT_COUNT: u32 = 100;
/// The delay between those attempts.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The persistent identity of a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Identity {
    /// The cluster ID, chosen at random by the first node.
    pub cluster: u64,
    /// The node's ID within the cluster.
    pub node: NodeId,
    /// True if this node bootstrapped the cluster.
    pub is_founder: bool,
}

/// The identity record in the data directory.
#[derive(Debug, Deserialize, Serialize)]
enum StoredIdentity {
    /// The node has requested to join, and the cluster may have accepted it. Reusing `ticket` makes
    /// the retry after a restart idempotent.
    Joining { ticket: u64 },
    /// The node has joined or bootstrapped a cluster.
    Known(Identity),
}

/// Returns a nonzero random number from the operating system, for use as a unique ID.
pub fn random_id() -> Result<u64> {
    let value = getrandom::u64()
        .map_err(|error| Error::Refused(format!("cannot generate a random number: {error}")))?;
    Ok(value.max(1))
}

/// Returns true if the versions have the same major version, and minor versions that differ by at
/// most 1.
fn are_compatible_versions(one: &str, other: &str) -> bool {
    let parts = |version: &str| {
        let mut parts = version.split('.').map(|part| part.parse::<u64>().ok());
        Some((parts.next()??, parts.next()??))
    };
    match (parts(one), parts(other)) {
        (Some((major, minor)), Some((other_major, other_minor))) => {
            major == other_major && minor.abs_diff(other_minor) <= 1
        }
        _ => false,
    }
}

/// Returns the node's stored identity. On the first start, creates the identity of a new cluster or
/// joins an existing one.
///
/// Also sets `address.moves`, the address version, which increases whenever the node starts with a
/// different address.
///
/// # Errors
/// [`Error::Refused`] if the node cannot join the cluster. It is safe to restart the node, which
/// resumes the join.
pub async fn identify(
    db: &Db,
    settings: &Settings,
    address: &mut Address,
    dialer: &Dialer,
) -> Result<Identity> {
    let database_error = |source| Error::Database { path: settings.data.clone(), source };
    let keyspace =
        db.open_or_create_keyspace(KEYSPACE, KeyspaceOptions::default()).map_err(database_error)?;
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
    match stored.transpose()? {
        Some(StoredIdentity::Known(identity)) => {
            save_address().map_err(database_error)?;
            Ok(identity)
        }
        None if settings.join.is_empty() => {
            check_can_bootstrap(db, &keyspace, settings)?;
            let identity = Identity { cluster: random_id()?, node: NodeId(1), is_founder: true };
            save_address().map_err(database_error)?;
            save(&StoredIdentity::Known(identity))?;
            Ok(identity)
        }
        Some(StoredIdentity::Joining { .. }) if settings.join.is_empty() => {
            Err(Error::Refused(format!(
                "{} belongs to a node that has not finished joining a cluster; restart with \
                 --join, or empty the directory to start a new cluster",
                settings.data.display()
            )))
        }
        joining => {
            let ticket = match joining {
                Some(StoredIdentity::Joining { ticket }) => ticket,
                _ => random_id()?,
            };
            save_address().map_err(database_error)?;
            save(&StoredIdentity::Joining { ticket })?;
            let identity = join(ticket, settings, address, dialer).await?;
            save(&StoredIdentity::Known(identity))?;
            Ok(identity)
        }
    }
}

/// Returns the identity and the last peer address of a node that has joined a cluster before.
/// Writes nothing, and leaves unreadable records for [`identify`] to report.
pub(crate) fn stored(db: &Db, settings: &Settings) -> Result<Option<(Identity, String)>> {
    let Ok(keyspace) = db.keyspace(KEYSPACE) else { return Ok(None) };
    let read = |key| {
        keyspace.get(key).map_err(|source| Error::Database { path: settings.data.clone(), source })
    };
    let address: Address = read(ADDRESS_KEY)?.and_then(|bytes| decode(&bytes)).unwrap_or_default();
    Ok(match read(KEY)?.and_then(|bytes| postcard::from_bytes(&bytes).ok()) {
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

/// Returns the metadata change that adds a node with these settings to the cluster.
pub fn joining(ticket: u64, settings: &Settings, address: &Address) -> Change {
    Change::Join {
        ticket,
        address: address.clone(),
        weight: settings.weight,
        datacenter: settings.datacenter.clone(),
        rack: settings.rack.clone(),
        replaces: settings.replace.map(NodeId),
    }
}

async fn join(
    ticket: u64,
    settings: &Settings,
    address: &Address,
    dialer: &Dialer,
) -> Result<Identity> {
    let change = Bytes::from(encode(&joining(ticket, settings, address)));
    for _ in 0..JOIN_ATTEMPT_COUNT {
        match try_join(change.clone(), settings, dialer).await? {
            Some(identity) => return Ok(identity),
            None => tokio::time::sleep(JOIN_RETRY_DELAY).await,
        }
    }
    Err(Error::Refused(
        "cannot join the cluster: its first node is still bootstrapping; check that node's log and \
         try again".to_owned(),
    ))
}

/// Sends the join request to each seed in turn. Returns `None` if the cluster is still
/// bootstrapping.
async fn try_join(change: Bytes, settings: &Settings, dialer: &Dialer) -> Result<Option<Identity>> {
    let mut errors = Vec::new();
    for seed in &settings.join {
        let other = match hello(dialer, seed, HelloRequest::default()).await {
            Ok(response) => response,
            Err(reason) => {
                errors.push(format!("{seed}: {reason}"));
                continue;
            }
        };
        if !are_compatible_versions(&other.version, env!("CARGO_PKG_VERSION")) {
            return Err(Error::Refused(format!(
                "{seed} runs version {} and this node runs {}; the nodes of a cluster must run the \
                 same minor version or adjacent ones",
                other.version,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let request =
            ProposeRequest { cluster: other.cluster, change: change.clone(), hops: 0, stamp: None };
        let mut client = PeerClient::new(dialer.dial(seed)?);
        let outcome = match client.propose(request).await {
            Ok(response) => decode::<Outcome>(&response.into_inner().outcome),
            // The new cluster has not elected a leader yet.
            Err(status) if status.code() == Code::Unavailable && other.cluster_name.is_empty() => {
                return Ok(None);
            }
            Err(status) => {
                errors.push(format!("{seed}: {}", status.message()));
                continue;
            }
        };
        match outcome {
            Some(Outcome::Node(node)) => {
                let cluster = other.cluster;
                return Ok(Some(Identity { cluster, node, is_founder: false }));
            }
            Some(Outcome::TooSoon) => return Ok(None),
            Some(Outcome::Refused(reason)) => {
                return Err(Error::Refused(format!("the cluster rejected this node: {reason}")));
            }
            _ => errors.push(format!("{seed}: invalid response")),
        }
    }
    Err(Error::Refused(format!(
        "cannot join the cluster through any --join address: {}",
        errors.join("; ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_minor_versions_are_compatible() {
        assert!(
            are_compatible_versions("0.1.0", "0.1.9") && are_compatible_versions("0.1.0", "0.2.0")
        );
        assert!(
            !are_compatible_versions("0.1.0", "0.3.0")
                && !are_compatible_versions("0.9.0", "1.0.0")
        );
        assert!(!are_compatible_versions("", "0.1.0"));
    }
}
