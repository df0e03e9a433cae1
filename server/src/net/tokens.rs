//! Who may do what: tokens of clients, by a file.
//!
//! ```toml
//! [[token]]
//! name = "shop"                       # for the log
//! sha256 = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8"
//! rights = "write"                    # read, write (and read), admin (everything)
//! keyspaces = ["orders", "carts"]     # left out: all
//! ```
//!
//! The file holds hashes (`treering token` makes both), so reading it opens nothing. It is read again like certificates are.

use crate::base::error::{Error, Result};
use crate::net::dial::read;
use parking_lot::RwLock;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;
use tonic::metadata::MetadataMap;

/// What a call needs; each includes those before it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Get and scan.
    Read,
    /// Put and delete.
    Write,
    /// Change the cluster.
    Admin,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    token: Vec<Token>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Token {
    name: String,
    sha256: String,
    rights: Right,
    keyspaces: Option<Vec<String>>,
}

/// Why a call is not let through.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Denial {
    /// No token, or one that nobody knows.
    #[error("this node wants a token: send it as `authorization: Bearer TOKEN`, or with --token")]
    Unknown,
    /// It may not do that.
    #[error("the token {name:?} has no right to {wanted} here")]
    NotAllowed {
        /// Whose token it is.
        name: String,
        /// What was wanted.
        wanted: String,
    },
}

/// The tokens of a node.
pub struct Tokens {
    path: PathBuf,
    known: RwLock<HashMap<[u8; 32], Arc<Token>>>,
    /// How often they were read.
    version: AtomicU64,
    reloaded: Notify,
}

/// What somebody who showed a token may do.
#[derive(Clone, Debug)]
pub struct Grant(Arc<Token>);

/// A token as the file has it.
pub fn hash(token: &str) -> String {
    Sha256::digest(token.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse(path: &Path) -> Result<HashMap<[u8; 32], Arc<Token>>> {
    let refuse = |detail: String| Error::setting(path.display().to_string(), detail);
    let file: File = crate::base::toml_file::parse(path, &read(path)?)?;
    let known = file.token.into_iter().map(|token| {
        let pair = |at: usize| u8::from_str_radix(token.sha256.get(at..at + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..32).map(|byte| pair(2 * byte)).collect();
        let hash =
            bytes.filter(|_| token.sha256.len() == 64).and_then(|it| <[u8; 32]>::try_from(it).ok());
        let hash = hash.ok_or_else(|| {
            refuse(format!(
                "sha256 of {:?}: 64 hexadecimal digits are wanted; `treering token` makes them",
                token.name
            ))
        })?;
        Ok((hash, Arc::new(token)))
    });
    known.collect()
}

impl Tokens {
    /// Reads the file.
    pub fn load(path: &Path) -> Result<Tokens> {
        let known = RwLock::new(parse(path)?);
        let (version, reloaded) = (AtomicU64::new(0), Notify::new());
        Ok(Tokens { path: path.to_owned(), known, version, reloaded })
    }

    /// Reads it again.
    pub fn reload(&self) -> Result<()> {
        *self.known.write() = parse(&self.path)?;
        self.version.fetch_add(1, Ordering::Release);
        self.reloaded.notify_waiters();
        Ok(())
    }

    /// Resolves once the sender of `headers` no longer has `right` in `keyspace`. Streams use it
    /// to end together with their permission.
    pub async fn revoked(
        &self,
        headers: &MetadataMap,
        right: Right,
        keyspace: Option<&str>,
    ) -> Denial {
        self.denied(|| self.grant(headers)?.check(right, keyspace)).await
    }

    /// Resolves once the token in `headers` is no longer in the file.
    pub async fn removed(&self, headers: &MetadataMap) -> Denial {
        self.denied(|| self.grant(headers).map(drop)).await
    }

    /// Runs `check` now and after every reload, until it fails.
    async fn denied(&self, check: impl Fn() -> std::result::Result<(), Denial>) -> Denial {
        loop {
            // Created before the check, so that a reload in between is not missed.
            let reloaded = self.reloaded.notified();
            if let Err(denial) = check() {
                return denial;
            }
            reloaded.await;
        }
    }

    /// Grows whenever the file was read: then old grants may be worth nothing.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// What the sender of these headers may do.
    pub fn grant(&self, headers: &MetadataMap) -> std::result::Result<Grant, Denial> {
        let header = headers.get("authorization").and_then(|value| value.to_str().ok());
        let token =
            header.and_then(|value| value.strip_prefix("Bearer ")).ok_or(Denial::Unknown)?;
        // Found by its hash: how long that takes says nothing about other tokens.
        let hash: [u8; 32] = Sha256::digest(token.trim().as_bytes()).into();
        self.known.read().get(&hash).cloned().map(Grant).ok_or(Denial::Unknown)
    }
}

impl Grant {
    /// Lets a call through, or says why not. `keyspace` is `None` where the call concerns the whole cluster.
    pub fn check(&self, right: Right, keyspace: Option<&str>) -> std::result::Result<(), Denial> {
        let Grant(token) = self;
        let has_keyspace = match (&token.keyspaces, keyspace) {
            (None, _) => true,
            (Some(own), Some(keyspace)) => own.iter().any(|it| it == keyspace),
            (Some(_), None) => false,
        };
        if token.rights >= right && has_keyspace {
            return Ok(());
        }
        // The name comes from the caller and may be of any length.
        let place =
            keyspace.map(|it| format!(" in {:?}", format!("{it:.256}"))).unwrap_or_default();
        let wanted = format!("{}{place}", format!("{right:?}").to_lowercase());
        Err(Denial::NotAllowed { name: token.name.clone(), wanted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_opens_only_what_its_line_says() {
        let line = format!(
            "[[token]]\nname = 'shop'\nsha256 = '{}'\nrights = 'write'\nkeyspaces = ['orders']\n",
            hash("secret")
        );
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens.toml");
        std::fs::write(&path, line).unwrap();
        let tokens = Tokens::load(&path).unwrap();
        let mut headers = MetadataMap::new();
        assert_eq!(tokens.grant(&headers).unwrap_err(), Denial::Unknown);
        headers.insert("authorization", "Bearer guess".parse().unwrap());
        assert_eq!(tokens.grant(&headers).unwrap_err(), Denial::Unknown);
        headers.insert("authorization", "Bearer secret".parse().unwrap());
        let grant = tokens.grant(&headers).unwrap();
        assert_eq!(grant.check(Right::Read, Some("orders")), Ok(()));
        assert_eq!(grant.check(Right::Write, Some("orders")), Ok(()));
        for (right, keyspace) in
            [(Right::Read, Some("carts")), (Right::Admin, Some("orders")), (Right::Read, None)]
        {
            let denied = grant.check(right, keyspace).unwrap_err().to_string();
            assert!(denied.contains("\"shop\""), "{denied}");
        }
    }

    #[test]
    fn a_slip_in_the_file_does_not_open_the_node() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens.toml");
        for slip in [
            "[[token]]\nname='a'\nsha256='12'\nrights='read'",
            "[[tokens]]",
            "[[token]]\nname='a'\nsha256='12'\nrights='all'",
        ] {
            std::fs::write(&path, slip).unwrap();
            assert!(Tokens::load(&path).is_err(), "{slip}");
        }
    }
}
