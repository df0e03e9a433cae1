//! Who a node is: found out once, when its data directory is empty, and kept in it.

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

const KEYSPACE: &str = "identity";
const KEY: &[u8] = b"identity";
const ADDRESS_KEY: &[u8] = b"address";

/// A cluster that has only just begun is asked so often, with so long between, whether a node can join.
const FOUNDING_LOOKS: u32 = 100;
const FOUNDING_LOOK: Duration = Duration::from_millis(100);

/// Who a node is.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Identity {
    /// Of which cluster.
    pub cluster: u64,
    /// Its id there.
    pub node: NodeId,
    /// It began the cluster.
    pub is_founder: bool,
}

/// What lies in the data directory.
#[derive(Debug, Deserialize, Serialize)]
enum Stored {
    /// It has asked to join, and may have been taken.
    Joining { ticket: u64 },
    /// It knows who it is.
    Known(Identity),
}

/// A number that nobody else draws.
pub fn draw() -> Result<u64> {
    let drawn =
        getrandom::u64().map_err(|error| Error::Refused(format!("no random numbers: {error}")))?;
    Ok(drawn.max(1))
}

/// True if nodes of these versions can work together: the same, or the one before.
fn are_neighbours(one: &str, other: &str) -> bool {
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

/// Finds out who this node is, and joins the cluster if it is in none. Counts its moves in `address`.
///
/// # Errors
/// [`Error::Refused`] if the cluster does not take it. Nothing is half-made: starting it again goes on where this ended.
pub async fn identify(
    db: &Db,
    settings: &Settings,
    address: &mut Address,
    dialer: &Dialer,
) -> Result<Identity> {
    let failed = |source| Error::Database { path: settings.data.clone(), source };
    let keyspace =
        db.open_or_create_keyspace(KEYSPACE, KeyspaceOptions::default()).map_err(failed)?;
    let stored = keyspace.get(KEY).map_err(failed)?;
    let stored = stored.map(|bytes| {
        postcard::from_bytes::<Stored>(&bytes).map_err(|_| {
            Error::Refused(
                "who this node is was written by a newer version: start that one".to_owned(),
            )
        })
    });
    let save = |stored: &Stored| {
        let bytes = postcard::to_allocvec(stored).expect("an identity can be encoded");
        keyspace.put_with(KEY, &bytes, &WriteOptions::sync()).map_err(failed)
    };
    let old = keyspace.get(ADDRESS_KEY).map_err(failed)?;
    let old: Address = old.and_then(|bytes| decode(&bytes)).unwrap_or_default();
    let has_moved = (&old.peer, &old.client) != (&address.peer, &address.client);
    address.moves = old.moves + u64::from(has_moved);
    let settle = || match has_moved {
        // Before anybody hears of it, or another place could get the same number.
        true => keyspace.put_with(ADDRESS_KEY, &encode(address), &WriteOptions::sync()),
        false => Ok(()),
    };
    match stored.transpose()? {
        Some(Stored::Known(identity)) => {
            settle().map_err(failed)?;
            Ok(identity)
        }
        None if settings.join.is_empty() => {
            check_founder(db, &keyspace, settings)?;
            let identity = Identity { cluster: draw()?, node: NodeId(1), is_founder: true };
            settle().map_err(failed)?;
            save(&Stored::Known(identity))?;
            Ok(identity)
        }
        Some(Stored::Joining { .. }) if settings.join.is_empty() => Err(Error::Refused(format!(
            "{} belongs to a node that was about to join a cluster: say --join again, or empty the directory to begin a new cluster",
            settings.data.display()
        ))),
        joining => {
            let ticket = match joining {
                Some(Stored::Joining { ticket }) => ticket,
                _ => draw()?,
            };
            settle().map_err(failed)?;
            save(&Stored::Joining { ticket })?;
            let identity = join(ticket, settings, address, dialer).await?;
            save(&Stored::Known(identity))?;
            Ok(identity)
        }
    }
}

/// A directory that holds other things than a node's is not made one.
fn check_founder(db: &Db, own: &Keyspace, settings: &Settings) -> Result<()> {
    if settings.replace.is_some() {
        let detail = "a node takes the place of another by joining its cluster: say --join too";
        return Err(Error::setting("replace", detail));
    }
    let names = db.keyspace_names();
    let is_foreign = |name: &String| *name != own.name() && name != "default";
    let entries = db.default_keyspace().range(.., &ReadOptions::default());
    let is_used = entries.is_ok_and(|mut entries| entries.next().is_some());
    if names.iter().any(is_foreign) || is_used {
        return Err(Error::Refused(format!(
            "{} holds a database that no node made: choose another directory with --data",
            settings.data.display()
        )));
    }
    Ok(())
}

/// Data of one cluster do not go into another. For a node that is alone in its own: of others one address may well be that of a machine which serves another cluster now.
///
/// # Errors
/// [`Error::Refused`] if it was told to join one.
pub async fn check_cluster(identity: Identity, settings: &Settings, dialer: &Dialer) -> Result<()> {
    for seed in &settings.join {
        // Nodes that are away say nothing against it.
        if let Ok(other) = hello(dialer, seed, HelloRequest::default()).await
            && other.cluster != identity.cluster
        {
            return Err(Error::Refused(format!(
                "{} holds data of another cluster than {:?}, which {seed} is in: choose an empty directory with --data, or leave out --join",
                settings.data.display(),
                other.cluster_name
            )));
        }
    }
    Ok(())
}

/// How a node of these settings comes into a cluster.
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
    for _ in 0..FOUNDING_LOOKS {
        match ask_to_join(change.clone(), settings, dialer).await? {
            Some(identity) => return Ok(identity),
            None => tokio::time::sleep(FOUNDING_LOOK).await,
        }
    }
    Err(Error::Refused(
        "the first node of the cluster has not come so far yet that others can join: look at its log, and try again".to_owned(),
    ))
}

/// `None` if the cluster has only just begun.
async fn ask_to_join(
    change: Bytes,
    settings: &Settings,
    dialer: &Dialer,
) -> Result<Option<Identity>> {
    let mut tries = Vec::new();
    for seed in &settings.join {
        let other = match hello(dialer, seed, HelloRequest::default()).await {
            Ok(other) => other,
            Err(why) => {
                tries.push(format!("{seed}: {why}"));
                continue;
            }
        };
        if !are_neighbours(&other.version, env!("CARGO_PKG_VERSION")) {
            return Err(Error::Refused(format!(
                "{seed} runs version {}, this is {}: nodes of a cluster must be of the same minor version or the one before",
                other.version,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let request = ProposeRequest { cluster: other.cluster, change: change.clone(), hops: 0 };
        let mut client = PeerClient::new(dialer.dial(seed)?);
        let outcome = match client.propose(request).await {
            Ok(answer) => decode::<Outcome>(&answer.into_inner().outcome),
            // Nobody leads it yet.
            Err(status) if status.code() == Code::Unavailable && other.cluster_name.is_empty() => {
                return Ok(None);
            }
            Err(status) => {
                tries.push(format!("{seed}: {}", status.message()));
                continue;
            }
        };
        match outcome {
            Some(Outcome::Node(node)) => {
                let cluster = other.cluster;
                return Ok(Some(Identity { cluster, node, is_founder: false }));
            }
            Some(Outcome::TooSoon) => return Ok(None),
            Some(Outcome::Refused(why)) => {
                return Err(Error::Refused(format!("the cluster does not take this node: {why}")));
            }
            _ => tries.push(format!("{seed}: an answer that cannot be read")),
        }
    }
    Err(Error::Refused(format!("no node could be joined: {}", tries.join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_neighbouring_versions_share_a_cluster() {
        assert!(are_neighbours("0.1.0", "0.1.9") && are_neighbours("0.1.0", "0.2.0"));
        assert!(!are_neighbours("0.1.0", "0.3.0") && !are_neighbours("0.9.0", "1.0.0"));
        assert!(!are_neighbours("", "0.1.0"));
    }
}
