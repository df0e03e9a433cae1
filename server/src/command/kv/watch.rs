//! `treering watch`.

use super::{KvOptions, client, explain_unimplemented};
use crate::base::wire::v1::watch_response::Change;
use crate::base::wire::v1::{WatchRequest, WatchResponse};
use crate::command::exit::{Exit, Result};
use crate::command::output;
use crate::command::target::{Effect, classify_status};
use std::ffi::OsString;
use std::time::Duration;
use tonic::{Status, Streaming};

/// A node that sends no progress report for this long counts as unreachable.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The arguments of `treering watch`.
#[derive(clap::Args, Debug)]
pub(in crate::command) struct Watch {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key
    key: OsString,
    /// Sort key, which identifies an entry within the partition
    #[arg(long, conflicts_with_all = ["partition", "prefix"])]
    sort: Option<OsString>,
    /// Watch all entries of the partition
    #[arg(long)]
    partition: bool,
    /// Watch the entries whose sort keys start with these bytes
    #[arg(long, value_name = "SORT")]
    prefix: Option<OsString>,
    /// Start after this version of a change, or this `tablet_version` of `get --json` [default:
    /// start now]
    #[arg(long, value_name = "VERSION")]
    after: Option<u64>,
    /// Exit after this many changes, and the rest of their last transaction [default: no limit]
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

impl Watch {
    pub(super) async fn run(self) -> Result<()> {
        let common = &self.common;
        let decode =
            |name, it: &Option<OsString>| common.decode_key(name, it.clone().unwrap_or_default());
        let is_one_entry = !self.partition && self.prefix.is_none();
        let mut request = WatchRequest {
            keyspace: common.keyspace.clone(),
            key: common.decode_key("key", self.key.clone())?,
            sort: is_one_entry.then_some(decode("sort", &self.sort)?),
            sort_prefix: decode("prefix", &self.prefix)?,
            after_version: self.after,
        };
        let result = self.print_all(&mut request).await;
        result.map_err(|mut error| {
            if matches!(error.exit, Exit::Unreachable | Exit::Unavailable) {
                if common.target.addresses().count() == 1 {
                    error.message += ". For failover, list several addresses in --node";
                }
                if let Some(version) = request.after_version {
                    error.message += &format!(". To continue, add --after {version}");
                }
            }
            error
        })
    }

    /// Prints the changes. If the stream breaks, it continues on the first node that is serving.
    async fn print_all(&self, request: &mut WatchRequest) -> Result<()> {
        let open = async |channel, request| {
            let stream = client(channel).watch(request).await.map_err(explain_unimplemented)?;
            let mut stream = stream.into_inner();
            Ok((receive(&mut stream).await?, stream))
        };
        let mut remaining = self.limit.unwrap_or(u64::MAX);
        loop {
            let (mut response, mut stream) =
                self.common.target.call(Effect::Read, request.clone(), open).await?;
            let error = loop {
                for changes in response.changes.chunk_by(|one, next| one.version == next.version) {
                    let lines: String =
                        changes.iter().map(|it| self.line(&request.key, it)).collect();
                    remaining = remaining.saturating_sub(changes.len() as u64);
                    if !output::write(lines.as_bytes())? || remaining == 0 {
                        return Ok(());
                    }
                }
                request.after_version = Some(response.version);
                response = match receive(&mut stream).await {
                    Ok(response) => response,
                    Err(status) => break classify_status(&status, Effect::Read),
                };
            };
            if !matches!(error.exit, Exit::Unreachable | Exit::Unavailable) {
                return Err(error);
            }
        }
    }

    /// Formats a change, including the newline.
    fn line(&self, key: &[u8], change: &Change) -> String {
        let (common, version) = (&self.common, change.version);
        if common.target.json {
            let keys = common.encoding.keys();
            let mut fields =
                change.value.as_ref().map(|it| common.value_fields(it)).unwrap_or_default();
            fields.extend([
                keys.json_field("key", key),
                keys.json_field("sort", &change.sort),
                ("version".to_owned(), version.into()),
                ("is_deleted".to_owned(), change.value.is_none().into()),
            ]);
            return output::json_line(&fields.into());
        }
        let key = common.display_key(key, &change.sort);
        match &change.value {
            Some(it) => {
                format!("{version} put {key} = {}\n", common.encoding.values().display(&it.value))
            }
            None => format!("{version} delete {key}\n"),
        }
    }
}

async fn receive(
    stream: &mut Streaming<WatchResponse>,
) -> std::result::Result<WatchResponse, Status> {
    let response = tokio::time::timeout(SILENCE_MAX, stream.message()).await;
    let response = response.map_err(|_| Status::unavailable("the node has stopped responding"))?;
    response?.ok_or_else(|| Status::unavailable("the node ended the watch"))
}
