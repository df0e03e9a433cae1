//! What clients say: `get`, `put`, `delete`, `scan`.

use crate::base::error::{Error, Result};
use crate::base::wire::MESSAGE_BYTES_MAX;
use crate::base::wire::v1::kv_client::KvClient;
use crate::base::wire::v1::{
    DeleteRequest, GetRequest, Level, PutRequest, ReadOptions, ScanRequest, WriteOptions,
    WriteResponse,
};
use crate::net::dial::Dialer;
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::time::Duration;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

/// Where the node is, and who asks.
#[derive(Args, Clone, Debug)]
pub(super) struct Target {
    /// Any node of the cluster
    #[arg(
        long,
        env = "TREERING_NODE",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:4200",
        global = true
    )]
    node: String,
    /// Certificates that sign those of the nodes; with it the connection is under TLS
    #[arg(long, env = "TREERING_CA", value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// Own certificate, where the nodes want one
    #[arg(
        long,
        env = "TREERING_CERTIFICATE",
        value_name = "FILE",
        requires = "key_file",
        requires = "ca",
        global = true
    )]
    certificate: Option<PathBuf>,
    /// Its key
    #[arg(
        long,
        env = "TREERING_KEY",
        value_name = "FILE",
        requires = "certificate",
        global = true
    )]
    key_file: Option<PathBuf>,
    /// Token, where the nodes want one
    #[arg(
        long,
        env = "TREERING_TOKEN",
        value_name = "TOKEN",
        hide_env_values = true,
        global = true
    )]
    token: Option<String>,
    /// Print what there is to say as JSON, one document a line; bytes that are no text in hexadecimal digits, as in `value_hex`
    #[arg(long, global = true)]
    pub(super) json: bool,
}

impl Target {
    pub(super) fn channel(&self) -> Result<Channel> {
        let identity = self.certificate.clone().zip(self.key_file.clone());
        Dialer { authorities: self.ca.clone(), identity }.dial(&self.node)
    }

    pub(super) fn request<T>(&self, message: T) -> Result<tonic::Request<T>> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            let bearer = MetadataValue::try_from(format!("Bearer {token}"));
            let bearer = bearer
                .map_err(|_| Error::setting("token", "it has characters that no token has"))?;
            request.metadata_mut().insert("authorization", bearer);
        }
        Ok(request)
    }

    /// A status as somebody at a terminal wants to read it.
    pub(super) fn failure(&self, status: &tonic::Status) -> Error {
        Error::Refused(match status.code() {
            tonic::Code::Unavailable if status.details().is_empty() => format!(
                "no node answers at {}: start one with `treering serve`, or name another with --node HOST:PORT ({})",
                self.node,
                status.message()
            ),
            tonic::Code::Unimplemented if status.message().is_empty() => format!(
                "what answers at {} does not know this command: --node wants the port for clients, by default the one before that for other nodes",
                self.node
            ),
            _ => status.message().to_owned(),
        })
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LevelName {
    Any,
    One,
    Two,
    Quorum,
    LocalQuorum,
    EachQuorum,
    All,
    Linearizable,
}

impl LevelName {
    fn wire(self) -> i32 {
        let level = match self {
            LevelName::Any => Level::Any,
            LevelName::One => Level::One,
            LevelName::Two => Level::Two,
            LevelName::Quorum => Level::Quorum,
            LevelName::LocalQuorum => Level::LocalQuorum,
            LevelName::EachQuorum => Level::EachQuorum,
            LevelName::All => Level::All,
            LevelName::Linearizable => Level::Linearizable,
        };
        level as i32
    }
}

/// What every call of a client has.
#[derive(Args, Clone, Debug)]
pub(super) struct Common {
    #[command(flatten)]
    target: Target,
    /// Keyspace
    #[arg(long, short, default_value = "default")]
    keyspace: String,
    /// How many replicas must have it, or are asked
    #[arg(long, value_enum, default_value = "quorum")]
    level: LevelName,
}

/// Calls of clients.
#[derive(Debug, Subcommand)]
pub(super) enum Call {
    /// Print the value of a key
    Get {
        #[command(flatten)]
        common: Common,
        /// Key
        key: String,
        /// Sort part of the key, if it has several entries
        #[arg(long, default_value = "")]
        sort: String,
    },
    /// Write a value
    Put {
        #[command(flatten)]
        common: Common,
        /// Key
        key: String,
        /// Value; from the standard input if it is left out
        value: Option<String>,
        /// Sort part of the key, if it has several entries
        #[arg(long, default_value = "")]
        sort: String,
        /// Seconds until it goes by itself
        #[arg(long, value_name = "SECONDS")]
        ttl: Option<f64>,
        /// Replace what was read with this context, which `get --json` prints, and nothing that others have written since [default: whatever is there]
        #[arg(long, value_name = "HEX", value_parser = from_hex)]
        context: Option<Bytes>,
    },
    /// Delete a key
    Delete {
        #[command(flatten)]
        common: Common,
        /// Key
        key: String,
        /// Sort part of the key, if it has several entries
        #[arg(long, default_value = "")]
        sort: String,
        /// Replace what was read with this context, which `get --json` prints, and nothing that others have written since [default: whatever is there]
        #[arg(long, value_name = "HEX", value_parser = from_hex)]
        context: Option<Bytes>,
    },
    /// Print the entries of a key in the order of their sort parts, or all of a keyspace in the order of the ring
    Scan {
        #[command(flatten)]
        common: Common,
        /// Key whose entries are wanted; all of the keyspace if it is left out
        key: Option<String>,
        /// At most so many entries
        #[arg(long, short = 'n', default_value_t = 0, hide_default_value = true)]
        limit: u64,
    },
}

impl Call {
    /// Does it and prints what came of it.
    pub(super) async fn run(self) -> Result<()> {
        match self {
            Call::Get { common, key, sort } => get(&common, key, sort).await,
            Call::Put { common, key, value, sort, ttl, context } => {
                let value = value.map_or_else(read_input, |value| Ok(value.into_bytes()))?;
                let ttl = ttl.map(Duration::try_from_secs_f64).transpose();
                let ttl = ttl.map_err(|error| Error::setting("ttl", error.to_string()))?;
                if ttl.is_some_and(|ttl| ttl.as_millis() == 0) {
                    let detail = "at least a millisecond is possible; leave it out to keep the value for ever";
                    return Err(Error::setting("ttl", detail));
                }
                let put = PutRequest {
                    keyspace: common.keyspace.clone(),
                    key: key.into(),
                    sort: sort.into(),
                    value: value.into(),
                    context,
                    ttl_ms: ttl.map_or(0, |ttl| ttl.as_millis() as u64),
                    options: Some(common.write_options()?),
                };
                let put = common.client()?.put(common.target.request(put)?).await;
                common.report(put)
            }
            Call::Delete { common, key, sort, context } => {
                let delete = DeleteRequest {
                    keyspace: common.keyspace.clone(),
                    key: key.into(),
                    sort: sort.into(),
                    context,
                    options: Some(common.write_options()?),
                };
                let deleted = common.client()?.delete(common.target.request(delete)?).await;
                common.report(deleted)
            }
            Call::Scan { common, key, limit } => scan(&common, key, limit).await,
        }
    }
}

impl Common {
    fn client(&self) -> Result<KvClient<Channel>> {
        let client = KvClient::new(self.target.channel()?);
        Ok(client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn read_options(&self) -> ReadOptions {
        ReadOptions { level: self.level.wire(), ..ReadOptions::default() }
    }

    fn write_options(&self) -> Result<WriteOptions> {
        let operation = crate::node::identity::draw()?;
        Ok(WriteOptions { level: self.level.wire(), operation, ..WriteOptions::default() })
    }

    fn report(
        &self,
        written: std::result::Result<tonic::Response<WriteResponse>, tonic::Status>,
    ) -> Result<()> {
        let written = written.map_err(|status| self.target.failure(&status))?.into_inner();
        if self.target.json {
            let WriteResponse { replicas, racks, synced, is_deferred, is_superseded, .. } = written;
            println!(
                "{}",
                json!({"replicas": replicas, "racks": racks, "synced": synced, "is_deferred": is_deferred, "is_superseded": is_superseded})
            );
        } else if written.is_deferred {
            eprintln!("no replica could be reached; the node has promised to pass it on");
        } else if written.is_superseded {
            eprintln!("written, but another write was later: reads show that one");
        }
        Ok(())
    }
}

/// Two digits a byte.
fn from_hex(digits: &str) -> std::result::Result<Bytes, String> {
    let byte = |at| digits.get(at..at + 2).and_then(|pair| u8::from_str_radix(pair, 16).ok());
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    bytes.map(Bytes::from).ok_or_else(|| "it is not what `get --json` prints".to_owned())
}

/// Bytes as a member of a document: as text, or where they are none, in hexadecimal digits under `{name}_hex`.
fn member(name: &str, bytes: &Bytes) -> (String, serde_json::Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.into()),
        Err(_) => (format!("{name}_hex"), format!("{bytes:x}").into()),
    }
}

async fn get(common: &Common, key: String, sort: String) -> Result<()> {
    let get = GetRequest {
        keyspace: common.keyspace.clone(),
        key: key.clone().into(),
        sort: sort.into(),
        options: Some(common.read_options()),
    };
    let found = common.client()?.get(common.target.request(get)?).await;
    let found = found.map_err(|status| common.target.failure(&status))?.into_inner();
    if common.target.json {
        let values: Vec<_> = found
            .values
            .iter()
            .map(|it| {
                let written = ("written_ms".to_owned(), it.written_ms.into());
                serde_json::Value::from_iter([member("value", &it.value), written])
            })
            .collect();
        let context = format!("{:x}", found.context);
        println!("{}", json!({"key": key, "values": values, "context": context}));
        return Ok(());
    }
    let Some(latest) = found.values.first() else {
        return Err(Error::Refused(format!("{key:?} has no value")));
    };
    write_line(&latest.value)?;
    if found.values.len() > 1 {
        eprintln!(
            "{} values were written without knowing of each other; this is the latest, --json shows all",
            found.values.len()
        );
    }
    Ok(())
}

async fn scan(common: &Common, key: Option<String>, limit: u64) -> Result<()> {
    let request = ScanRequest {
        keyspace: common.keyspace.clone(),
        key: key.unwrap_or_default().into(),
        limit,
        options: Some(common.read_options()),
        ..ScanRequest::default()
    };
    let pages = common.client()?.scan(common.target.request(request)?).await;
    let mut pages = pages.map_err(|status| common.target.failure(&status))?.into_inner();
    while let Some(page) = pages.message().await.map_err(|status| common.target.failure(&status))? {
        for entry in page.entries {
            let value = entry.values.first().map(|it| it.value.clone()).unwrap_or_default();
            if common.target.json {
                let line = serde_json::Value::from_iter([
                    member("key", &entry.key),
                    member("sort", &entry.sort),
                    member("value", &value),
                    ("values".to_owned(), entry.values.len().into()),
                ]);
                write_line(line.to_string().as_bytes())?;
            } else {
                let separator: &[u8] = if entry.sort.is_empty() { b"" } else { b"/" };
                write_line(&[&entry.key, separator, &entry.sort, b" = ", &value].concat())?;
            }
        }
    }
    Ok(())
}

/// Bytes as they are, so that values can be piped.
fn write_line(bytes: &[u8]) -> Result<()> {
    let mut output = std::io::stdout().lock();
    let written = output.write_all(bytes).and_then(|()| output.write_all(b"\n"));
    written.map_err(|source| Error::File { path: "standard output".into(), source })
}

fn read_input() -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = std::io::stdin().lock().read_to_end(&mut bytes);
    read.map_err(|source| Error::File { path: "standard input".into(), source })?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_loses_no_byte_of_a_value() {
        let shown = |bytes: &'static [u8]| member("value", &Bytes::from_static(bytes));
        assert_eq!(shown("Eibe".as_bytes()), ("value".to_owned(), "Eibe".into()));
        assert_eq!(shown(b"\xff\x00"), ("value_hex".to_owned(), "ff00".into()));
    }
}
