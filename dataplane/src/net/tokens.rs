//! Client authentication and authorization with bearer tokens, which are listed in a TOML file.
//!
//! ```toml
//! [[token]]
//! name = "shop"                       # shown in error messages
//! sha256 = "5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8"
//! rights = "write"                    # read, write (includes read) or admin (everything)
//! keyspaces = ["orders", "carts"]     # omit to allow all keyspaces
//!
//! [[access-key]]                      # for the DynamoDB API
//! name = "cart"
//! id = "TR5E884898DA28047151"
//! secret = "d0e56f8dc6292773603d0d6aabbdd62a11ef721d"
//! rights = "write"
//! ```
//!
//! The file holds only the hash of a token, but a signature requires the secret of its access key.
//! `treering token` generates both kinds of entry.
//! Like the TLS certificates, the file is reloaded on SIGHUP.

use crate::base::error::{Error, Result};
use crate::net::dial::read;
use parking_lot::RwLock;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use std::collections::{HashMap, hash_map};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;
use tonic::metadata::MetadataMap;

const KEY_ID_BYTES_MAX: usize = 128;
const SECRET_BYTES_MIN: usize = 16;

/// A permission level. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Allows gets and scans.
    Read,
    /// Also allows puts and deletes.
    Write,
    /// Also allows cluster administration.
    Admin,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct TokenFile {
    #[serde(default)]
    token: Vec<Token>,
    #[serde(default)]
    access_key: Vec<AccessKey>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Token {
    name: String,
    sha256: String,
    rights: Right,
    keyspaces: Option<Vec<String>>,
}

/// It has no `Debug`, so that the secret cannot reach a log.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessKey {
    name: String,
    id: String,
    secret: Arc<str>,
    rights: Right,
    keyspaces: Option<Vec<String>>,
}

#[derive(Debug)]
struct Permissions {
    name: String,
    rights: Right,
    keyspaces: Option<Vec<String>>,
}

/// The contents of the file.
struct Entries {
    by_hash: HashMap<[u8; 32], Grant>,
    /// The secret and the permissions of each access key.
    by_key_id: HashMap<String, (Arc<str>, Grant)>,
    file_hash: [u8; 32],
}

/// The reason why a call was denied.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Denial {
    /// The token is missing or unknown.
    #[error(
        "this node requires a valid token; send it as `authorization: Bearer TOKEN`, or pass \
         --token"
    )]
    Unknown,
    /// The token lacks the required permission.
    #[error(
        "token {name:?} lacks the required permission ({wanted}); check its permissions and its \
         keyspaces in the token file"
    )]
    NotAllowed {
        /// The name of the token.
        name: String,
        /// The required permission and, if there is one, the keyspace.
        wanted: String,
    },
}

/// The tokens that a node accepts.
pub struct Tokens {
    path: PathBuf,
    entries: RwLock<Entries>,
    /// The number of successful reloads.
    version: AtomicU64,
    reloaded: Notify,
}

/// The permissions of an authenticated caller.
#[derive(Clone, Debug)]
pub struct Grant(Arc<Permissions>);

/// Returns the SHA-256 hash of `token` in hexadecimal, as the token file stores it.
pub fn hash(token: &str) -> String {
    hex::encode(sha256(token.as_bytes()))
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

// This and its callers are inline, so that the unoptimized server compiles the parser.
#[inline]
fn parse(path: &Path) -> Result<Entries> {
    let invalid = |detail: String| Error::setting(path.display().to_string(), detail);
    let contents = read(path)?;
    let file: TokenFile = crate::base::toml_file::parse_secret(path, &contents)?;
    let entries = file.token.into_iter().map(|token| {
        let hex_byte =
            |offset: usize| u8::from_str_radix(token.sha256.get(offset..offset + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..32).map(|byte| hex_byte(2 * byte)).collect();
        let hash = bytes
            .filter(|_| token.sha256.len() == 64)
            .and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
        let hash = hash.ok_or_else(|| {
            invalid(format!(
                "the sha256 of token {:?} must be 64 hexadecimal digits; generate it with \
                 `treering token`",
                token.name
            ))
        })?;
        let Token { name, rights, keyspaces, .. } = token;
        Ok((hash, Grant(Arc::new(Permissions { name, rights, keyspaces }))))
    });
    let mut by_key_id = HashMap::new();
    for AccessKey { name, id, secret, rights, keyspaces } in file.access_key {
        let is_plain = id.bytes().all(|it| it.is_ascii_alphanumeric() || b"_-.".contains(&it));
        let problem = if !is_plain || !(1..=KEY_ID_BYTES_MAX).contains(&id.len()) {
            format!("needs an id of 1 to {KEY_ID_BYTES_MAX} letters, digits, '_', '-' or '.'")
        } else if secret.len() < SECRET_BYTES_MIN {
            format!("needs a secret of at least {SECRET_BYTES_MIN} characters")
        } else if let hash_map::Entry::Vacant(entry) = by_key_id.entry(id) {
            let grant = Grant(Arc::new(Permissions { name, rights, keyspaces }));
            entry.insert((secret, grant));
            continue;
        } else {
            "has the id of an earlier key".to_owned()
        };
        let remedy = "generate one with `treering token --access-key`";
        return Err(invalid(format!("access key {name:?} {problem}; {remedy}")));
    }
    Ok(Entries {
        by_hash: entries.collect::<Result<_>>()?,
        by_key_id,
        file_hash: sha256(&contents),
    })
}

impl Tokens {
    /// Loads the token file at `path`.
    #[inline]
    pub fn load(path: &Path) -> Result<Tokens> {
        let entries = RwLock::new(parse(path)?);
        let is_public = path.metadata().is_ok_and(|it| it.mode() & 0o004 != 0);
        if is_public && !entries.read().by_key_id.is_empty() {
            tracing::warn!(?path, "all users can read the secrets in the token file; chmod it o-r");
        }
        let (version, reloaded) = (AtomicU64::new(0), Notify::new());
        Ok(Tokens { path: path.to_owned(), entries, version, reloaded })
    }

    /// Reloads the token file. On an error, the previous tokens stay in effect.
    #[inline]
    pub fn reload(&self) -> Result<()> {
        let entries = parse(&self.path)?;
        let (file_hash, tokens) = (entries.file_hash, entries.by_hash.len());
        if std::mem::replace(&mut *self.entries.write(), entries).file_hash != file_hash {
            tracing::info!(tokens, "reloaded the token file");
        }
        self.version.fetch_add(1, Ordering::Release);
        self.reloaded.notify_waiters();
        Ok(())
    }

    /// Resolves once the token in `headers` no longer grants `right` in `keyspace`. Streams use
    /// this to end when their permission is revoked.
    pub async fn revoked(
        &self,
        headers: &MetadataMap,
        right: Right,
        keyspace: Option<&str>,
    ) -> Denial {
        self.wait_until_denied(|| self.grant(headers)?.check(right, keyspace)).await
    }

    /// Resolves once the token in `headers` is no longer in the file.
    pub async fn removed(&self, headers: &MetadataMap) -> Denial {
        self.wait_until_denied(|| self.grant(headers).map(drop)).await
    }

    /// Runs `check` now and after every reload, until it fails.
    async fn wait_until_denied(
        &self,
        check: impl Fn() -> std::result::Result<(), Denial>,
    ) -> Denial {
        loop {
            // Created before the check, so that a reload in between is not missed.
            let reloaded = self.reloaded.notified();
            if let Err(denial) = check() {
                return denial;
            }
            reloaded.await;
        }
    }

    /// Returns a counter that increases with every reload. A [`Grant`] from before a reload may be
    /// outdated.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Authenticates the bearer token in `headers` and returns its permissions.
    pub fn grant(&self, headers: &MetadataMap) -> std::result::Result<Grant, Denial> {
        let header = headers.get("authorization").and_then(|value| value.to_str().ok());
        let token =
            header.and_then(|value| value.strip_prefix("Bearer ")).ok_or(Denial::Unknown)?;
        // The lookup is by hash, so its timing reveals nothing about valid tokens.
        let hash = sha256(token.trim().as_bytes());
        self.entries.read().by_hash.get(&hash).cloned().ok_or(Denial::Unknown)
    }

    /// Returns the secret and the permissions of the access key `id`.
    pub fn access_key(&self, id: &str) -> Option<(Arc<str>, Grant)> {
        self.entries.read().by_key_id.get(id).cloned()
    }
}

impl Grant {
    /// Returns the highest right that [`Grant::check`] accepts.
    pub(crate) fn right_in(&self, keyspace: Option<&str>) -> Option<Right> {
        let has_keyspace = match (&self.0.keyspaces, keyspace) {
            (None, _) => true,
            (Some(allowed), Some(keyspace)) => allowed.iter().any(|name| name == keyspace),
            (Some(_), None) => false,
        };
        has_keyspace.then_some(self.0.rights)
    }

    /// Checks that the token grants `right` in `keyspace`.
    ///
    /// Pass `None` for a cluster-wide call, which requires a token that is not restricted to
    /// keyspaces.
    pub fn check(&self, right: Right, keyspace: Option<&str>) -> std::result::Result<(), Denial> {
        let Grant(token) = self;
        if self.right_in(keyspace) >= Some(right) {
            return Ok(());
        }
        // Truncate the name, which comes from the caller and may have any length.
        let scope = match keyspace {
            Some(name) => format!(" in {:?}", format!("{name:.256}")),
            None if token.keyspaces.is_some() => " without a restriction to keyspaces".to_owned(),
            None => String::new(),
        };
        let required = format!("{}{scope}", format!("{right:?}").to_lowercase());
        Err(Denial::NotAllowed { name: token.name.clone(), wanted: required })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_grants_only_its_listed_permissions() {
        let contents = format!(
            "[[token]]\nname = 'shop'\nsha256 = '{}'\nrights = 'write'\nkeyspaces = ['orders']\n",
            hash("secret")
        );
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens.toml");
        std::fs::write(&path, contents).unwrap();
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
    fn errors_in_access_keys_never_quote_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key = "[[access-key]]\nname='a'\nid='A'\nrights='read'\nsecret='%%%%'\n";
        for (contents, cause) in [
            (key.repeat(2), "earlier key"),
            (key.replace("%%%%", "%"), "at least 16"),
            (key.replace("'A'", "'%/'"), "needs an id"),
            (key.replace("'%%%%'", "%"), "line 5: invalid type: integer, expected"),
            (key.replace("'%%%%'", "%%%%"), "line 5"),
            (key.replace("'%%%%'", "%%%%%%%%"), "line 5"),
            (key.replace("'%%%%'", "x%"), "line 5"),
            (key.replace("%'", "%"), "line 5"),
            (key.replace("read", "%"), "line 4: unknown variant, expected"),
            (key.replace("secret", "%"), "line 5: unknown field, expected"),
            ("access-key = ['%']".to_owned(), "line 1"),
        ] {
            std::fs::write(&file, contents.replace('%', "7654321")).unwrap();
            let error = Tokens::load(file.path()).err().unwrap().to_string();
            assert!(error.contains(cause) && !error.contains("7654321"), "{error}");
        }
    }

    #[test]
    fn malformed_token_file_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens.toml");
        for contents in [
            "[[token]]\nname='a'\nsha256='12'\nrights='read'",
            "[[tokens]]",
            "[[token]]\nname='a'\nsha256='12'\nrights='all'",
        ] {
            std::fs::write(&path, contents).unwrap();
            assert!(Tokens::load(&path).is_err(), "{contents}");
        }
    }
}
