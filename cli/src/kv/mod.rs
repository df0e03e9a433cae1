//! The key-value commands: `get`, `put`, `delete`, `scan`, `delete-range` and `batch`, and for raft
//! keyspaces `increment`, `transaction`, `watch` and `changes`.

mod batch;
mod changes;
mod conditional;
mod cursor_file;
mod delete_range;
mod json;
mod range;
mod scan;
mod transact;
mod transaction;
mod watch;

use crate::base::exit::{CommandError, Exit, Result};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::output;
use crate::base::system::operation_id;
use crate::connection::Target;
use crate::connection::target::call;
use crate::options::encoding::{HexOptions, from_hex};
use crate::options::level::Consistency;
use bytes::Bytes;
use clap::{Args, Subcommand};
use conditional::ConditionOptions;
use serde_json::json;
use std::ffi::OsString;
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;
use tonic::{Code, Status};
use treering_client::proto::step::{self, Action};
use treering_client::proto::{
    DeleteRequest, GetRequest, PutRequest, ReadOptions, Value, WriteOptions, WriteResponse,
};
use treering_client::wire::kv_client;

/// The limit on standard input: the largest value in hexadecimal, with room for whitespace.
const INPUT_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

const SUBSTITUTES_WARNING: &str =
    "substitutes responded for unavailable replicas, so the result may be stale or incomplete";

const UNSUPPORTED: &str = "the server does not support this command; check that --node is a client \
    port (default 4200) and not a peer port, and lists only upgraded nodes";

/// The options shared by all key-value commands.
#[derive(Args, Clone, Debug)]
pub(crate) struct KvOptions {
    #[command(flatten)]
    target: Target,
    /// Keyspace name
    #[arg(long, short, default_value = "default")]
    keyspace: String,
    /// Consistency level (case-insensitive): any (writes only), one, two, quorum, local-quorum,
    /// each-quorum, all, linearizable, or a number of replicas from 1 to 255
    #[arg(long, default_value = "quorum")]
    level: Consistency,
    /// Let other nodes substitute for unavailable replicas (a sloppy quorum). A read can then miss
    /// acknowledged writes
    #[arg(long)]
    sloppy: bool,
    /// Count only replicas, even if the keyspace uses sloppy quorums by default
    #[arg(long, conflicts_with = "sloppy")]
    strict: bool,
    #[command(flatten)]
    encoding: HexOptions,
}

#[derive(Args, Debug)]
pub(crate) struct EntryOptions {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key
    key: OsString,
    /// Sort key, which identifies an entry within the partition
    #[arg(long, default_value = "")]
    sort: OsString,
}

/// The key-value commands.
#[derive(Debug, Subcommand)]
#[allow(private_interfaces, missing_docs, reason = "only clap constructs the variants")]
pub enum KvCommand {
    /// Print the value of a key
    ///
    /// The value is followed by a newline, and is escaped if the output is a terminal. If
    /// concurrent writes left several values (siblings), the newest is printed; --json prints all
    /// of them and their causal context, or the version in a raft keyspace. The exit code is 1 if
    /// the key has no value, except with --json.
    Get {
        #[command(flatten)]
        entry: EntryOptions,
        /// Print exactly the bytes of the value, without escapes or a newline
        #[arg(long, conflicts_with = "json")]
        raw: bool,
        /// Session token for --level one in a raft keyspace: the largest `version` or
        /// `tablet_version` printed for this partition. The result is at least that recent
        #[arg(long, value_name = "VERSION")]
        min_version: Option<u64>,
    },
    /// Write a value
    ///
    /// The conditions (--if-absent and the like) require a raft keyspace. The exit code is 8 if the
    /// condition does not hold; --json then prints the current value and version.
    Put {
        #[command(flatten)]
        common: KvOptions,
        /// Partition key; at most 32 KiB together with the sort key
        key: OsString,
        /// Value, up to 16 MiB; read from standard input if omitted
        value: Option<OsString>,
        /// Sort key, which identifies an entry within the partition
        #[arg(long, default_value = "")]
        sort: OsString,
        /// Time to live in seconds, at least 0.001 [default: no expiry]
        #[arg(long, value_name = "SECONDS")]
        ttl: Option<f64>,
        /// In a raft keyspace, keep the expiry time of an existing value
        #[arg(long, conflicts_with = "context")]
        keep_ttl: bool,
        /// Causal context printed by `get --json`. Replaces only the values that were read, and
        /// keeps concurrent writes as siblings [default: replace the current values]
        #[arg(long, value_name = "HEX", value_parser = from_hex, conflicts_with = "condition")]
        context: Option<Bytes>,
        #[command(flatten)]
        condition: ConditionOptions,
    },
    /// Delete a key
    ///
    /// Only the entry with the given sort key is deleted. To delete a whole partition, use
    /// `delete-range`. The conditions work as for `put`.
    Delete {
        #[command(flatten)]
        entry: EntryOptions,
        /// Causal context printed by `get --json`. Deletes only the values that were read, and
        /// keeps concurrent writes [default: delete the current values]
        #[arg(long, value_name = "HEX", value_parser = from_hex, conflicts_with = "condition")]
        context: Option<Bytes>,
        #[command(flatten)]
        condition: ConditionOptions,
    },
    /// Print the entries of a partition or of a whole keyspace
    ///
    /// Partitions are printed in token (key hash) order, and their entries in sort key order. Each
    /// entry is one line, KEY = VALUE or KEY/SORT = VALUE, with backslashes and unprintable bytes
    /// escaped. Programs should use --json or --hex.
    Scan(scan::Scan),
    /// Delete a partition, or a range of its sort keys
    ///
    /// Without --from, --to or --prefix, the whole partition is deleted. The deletion is not
    /// atomic: the entries are read and deleted a page at a time, and a concurrent write may
    /// survive. If the command fails, part of the range may be deleted; repeat it.
    DeleteRange(delete_range::DeleteRange),
    /// Apply puts and deletes to any partitions, and print the outcome of each
    ///
    /// Standard input has up to 1,024 lines such as {"key":"oak","sort":"2024","value":"3 mm"} or
    /// {"key":"elm","delete":true}. A put may have a "ttl" in seconds. The writes are independent
    /// and unordered, and those that fail temporarily are retried safely. For more rows, use
    /// `import`.
    Batch(batch::Batch),
    /// Add to a counter in a raft keyspace, and print its new value
    ///
    /// A counter is a signed 64-bit integer that is stored as decimal text. An absent one counts as
    /// 0. Any other value and an overflow are rejected.
    Increment(conditional::Increment),
    Transaction(transaction::Transaction),
    /// Print the changes of a key or a partition of a raft keyspace as they happen
    ///
    /// Each change is one line, VERSION put KEY = VALUE or VERSION delete KEY, escaped as for
    /// `scan`. An expiry appears as a delete. If a node fails, the watch continues on another of
    /// --node. The exit code is 9 if the requested changes are no longer retained.
    ///
    /// Pass VERSION to --after. For --if-version, use `value_version` of --json, which can be lower
    /// if a transaction across partitions has written the value.
    Watch(watch::Watch),
    /// Print the retained changes of a whole raft keyspace
    ///
    /// The keyspace must have --keep-changes. Each change is one line, as for `watch`; --json also
    /// has the old values if the keyspace keeps them. The changes of each key are in order. Without
    /// --follow, the output ends after all acknowledged writes, and never inside a transaction. The
    /// exit code is 9 if the requested changes are no longer retained.
    Changes(changes::Changes),
}

impl KvCommand {
    /// Runs the command and prints its result.
    pub async fn run(self) -> Result<()> {
        match self {
            KvCommand::Get { entry, raw, min_version } => {
                get(entry, raw, min_version.unwrap_or(0)).await
            }
            KvCommand::Put { common, key, value, sort, ttl, keep_ttl, context, condition } => {
                let (common, key, sort) = EntryOptions { common, key, sort }.decode()?;
                let (ttl_ms, value) = (parse_ttl_ms(ttl)?, common.decode_value(value)?);
                let expected = condition.decode(&common)?;
                if expected.is_some() || keep_ttl {
                    let put = step::Put { value, ttl_ms };
                    let action =
                        if keep_ttl { Action::PutKeepingTtl(put) } else { Action::Put(put) };
                    return conditional::write_if(&common, (key, sort), expected, action).await;
                }
                let put = PutRequest {
                    keyspace: common.keyspace.clone(),
                    key,
                    sort,
                    value,
                    context,
                    ttl_ms,
                    options: Some(common.write_options()?),
                };
                common.print_write_result(call!(common.target, Write, kv_client, put(put))?)
            }
            KvCommand::Delete { entry, context, condition } => {
                let (common, key, sort) = entry.decode()?;
                if let expected @ Some(_) = condition.decode(&common)? {
                    let action = Action::Delete(step::Delete {});
                    return conditional::write_if(&common, (key, sort), expected, action).await;
                }
                let delete = DeleteRequest {
                    keyspace: common.keyspace.clone(),
                    key,
                    sort,
                    context,
                    options: Some(common.write_options()?),
                };
                common.print_write_result(call!(common.target, Write, kv_client, delete(delete))?)
            }
            KvCommand::Scan(scan) => scan.run().await,
            KvCommand::DeleteRange(delete) => delete.run().await,
            KvCommand::Batch(batch) => batch.run().await,
            KvCommand::Increment(increment) => increment.run().await,
            KvCommand::Transaction(transaction) => transaction.run().await,
            KvCommand::Watch(watch) => watch.run().await,
            KvCommand::Changes(changes) => changes.run().await,
        }
    }
}

/// Converts a TTL in seconds to milliseconds, or to 0 if there is none.
fn parse_ttl_ms(seconds: Option<f64>) -> Result<u64> {
    seconds.map_or(Ok(0), ttl_to_ms).map_err(|cause| {
        CommandError::setting(
            "ttl",
            format!("{cause}; omit --ttl for a value that does not expire"),
        )
    })
}

/// Converts a TTL in seconds to milliseconds, or returns what is wrong with it.
fn ttl_to_ms(seconds: f64) -> std::result::Result<u64, &'static str> {
    match Duration::try_from_secs_f64(seconds).map(|ttl| ttl.as_millis()) {
        Ok(ttl_ms @ 1..) => Ok(u64::try_from(ttl_ms).unwrap_or(u64::MAX)),
        Err(_) if seconds > 0.0 => Err("is too large"),
        _ => Err("must be at least 0.001 (1 millisecond)"),
    }
}

/// Explains the status with which version 0.1.0 rejects a call that it lacks.
fn explain_unimplemented(status: Status) -> Status {
    if status.code() == Code::Unimplemented { Status::unimplemented(UNSUPPORTED) } else { status }
}

impl EntryOptions {
    /// Returns the other options, the key and the sort key.
    fn decode(self) -> Result<(KvOptions, Bytes, Bytes)> {
        let key = self.common.decode_key("key", self.key)?;
        let sort = self.common.decode_key("sort", self.sort)?;
        Ok((self.common, key, sort))
    }
}

impl KvOptions {
    /// Decodes the key or sort key argument called `name`.
    fn decode_key(&self, name: &str, argument: OsString) -> Result<Bytes> {
        self.encoding.keys().decode(name, argument.into_vec())
    }

    /// Decodes the value argument, or standard input if there is none.
    fn decode_value(&self, argument: Option<OsString>) -> Result<Bytes> {
        let too_large = || {
            let limit_mib = VALUE_BYTES_MAX >> 20;
            Exit::Failed.with_message(format!(
                "the value exceeds the limit of {limit_mib} MiB; split it across several entries"
            ))
        };
        let input = argument.map_or_else(read_input, |argument| Ok(argument.into_vec()))?;
        if input.len() > INPUT_BYTES_MAX {
            return Err(too_large());
        }
        let value = self.encoding.values().decode("value", input)?;
        if value.len() > VALUE_BYTES_MAX { Err(too_large()) } else { Ok(value) }
    }

    /// Returns KEY or KEY/SORT, escaped. The first " = " of a line therefore always ends it.
    fn display_key(&self, key: &[u8], sort: &[u8]) -> String {
        self.encoding.keys().display_key(key, sort)
    }

    /// Returns the JSON members of a value. The version and the expiry appear in raft keyspaces.
    fn value_fields(&self, value: &Value) -> serde_json::Map<String, serde_json::Value> {
        let mut fields = serde_json::Map::from_iter([
            self.encoding.values().json_field("value", &value.value),
            ("written_ms".to_owned(), value.written_ms.into()),
        ]);
        if value.version != 0 {
            fields.insert("version".to_owned(), value.version.into());
            let expires_ms = Some(value.expires_ms).filter(|it| *it != 0);
            fields.insert("expires_ms".to_owned(), expires_ms.into());
        }
        fields
    }

    fn read_options(&self, min_version: u64) -> ReadOptions {
        let Consistency { level, replicas } = self.level;
        let KvOptions { sloppy, strict, .. } = *self;
        ReadOptions {
            level: level.into(),
            replicas,
            sloppy,
            strict,
            min_version,
            ..ReadOptions::default()
        }
    }

    fn write_options(&self) -> Result<WriteOptions> {
        let Consistency { level, replicas } = self.level;
        Ok(WriteOptions {
            level: level.into(),
            replicas,
            operation: operation_id()?,
            sloppy: self.sloppy,
            strict: self.strict,
            ..WriteOptions::default()
        })
    }

    fn print_write_result(&self, response: WriteResponse) -> Result<()> {
        if self.target.json {
            let mut receipt = json!({
                "replicas": response.replicas,
                "racks": response.racks,
                "synced": response.synced,
                "substitutes": response.substitutes,
                "is_deferred": response.is_deferred,
                "is_superseded": response.is_superseded,
            });
            if response.version != 0 {
                receipt["version"] = response.version.into();
            }
            output::print_json(&receipt)?;
        } else if response.is_deferred {
            output::print_stderr(
                "no replica is reachable; the node stored the write and will deliver it later",
            );
        } else if response.is_superseded {
            output::print_stderr(
                "the write was accepted, but a write with a later timestamp supersedes it",
            );
        } else if response.substitutes > 0 {
            output::print_stderr(&format!(
                "{} of the {} nodes that stored the write are substitutes; they will hand it back \
                 to the replicas",
                response.substitutes, response.replicas
            ));
        }
        Ok(())
    }
}

async fn get(entry: EntryOptions, is_raw: bool, min_version: u64) -> Result<()> {
    let (common, key, sort) = entry.decode()?;
    let (keys, values) = (common.encoding.keys(), common.encoding.values());
    let get = GetRequest {
        keyspace: common.keyspace.clone(),
        key: key.clone(),
        sort: sort.clone(),
        options: Some(common.read_options(min_version)),
    };
    let response = call!(common.target, Read, kv_client, get(get))?;
    if common.target.json {
        let siblings = response.values.iter().map(|sibling| common.value_fields(sibling));
        return output::print_json(&serde_json::Value::from_iter([
            keys.json_field("key", &key),
            ("values".to_owned(), siblings.collect()),
            ("context".to_owned(), hex::encode(&response.context).into()),
            ("substitutes".to_owned(), response.substitutes.into()),
            ("tablet_version".to_owned(), response.tablet_version.into()),
        ]));
    }
    if response.substitutes > 0 {
        output::print_stderr(SUBSTITUTES_WARNING);
    }
    let Some(newest) = response.values.first() else {
        let key = common.display_key(&key, &sort);
        return Err(Exit::Negative.with_message(format!("key \"{key}\" has no value")));
    };
    let printed = match (is_raw, std::io::stdout().is_terminal()) {
        (true, _) => values.raw(&newest.value),
        (false, true) => (values.display(&newest.value) + "\n").into(),
        (false, false) => [&values.raw(&newest.value)[..], b"\n"].concat().into(),
    };
    output::write(&printed)?;
    if response.values.len() > 1 {
        output::print_stderr(&format!(
            "the key has {} concurrent values; printed the newest (use --json to see all of them)",
            response.values.len()
        ));
    }
    Ok(())
}

/// Reads standard input, and stops one byte after [`INPUT_BYTES_MAX`].
fn read_input() -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let result = std::io::stdin().lock().take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes);
    result.map_err(CommandError::file("standard input".as_ref()))?;
    Ok(bytes)
}
