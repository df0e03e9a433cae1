//! `treering scan`.

use super::range::RangeOptions;
use super::{KvOptions, SUBSTITUTES_WARNING};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::connection::errors::{explain, explain_or_upgrade};
use crate::options::encoding::from_hex;
use crate::options::segment::parse_segment;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::ffi::OsString;
use std::time::Duration;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{ScanRequest, Segment};
use treering_client::unstable::{CallError, Pages};

const NO_CURSORS: &str = "the node runs an older version, which has no cursors, --reverse, \
    --prefix, --keys-only or --segment; pass only upgraded nodes to --node";

/// The arguments of `treering scan`.
#[derive(clap::Args, Debug)]
pub(crate) struct Scan {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key; the whole keyspace is scanned if it is omitted or empty
    key: Option<OsString>,
    /// Maximum number of entries; 0 means no limit [default: no limit]
    #[arg(long, short = 'n', default_value_t = 0, hide_default_value = true)]
    limit: u64,
    /// Do not escape keys and values; an entry may then span several lines
    #[arg(long, conflicts_with = "json")]
    raw: bool,
    #[command(flatten)]
    range: RangeOptions,
    /// Print the entries in descending order
    #[arg(long)]
    reverse: bool,
    /// Print the keys without their values
    #[arg(long)]
    keys_only: bool,
    /// Scan one of COUNT disjoint parts of the keyspace, numbered from 0
    #[arg(long, value_name = "INDEX/COUNT", value_parser = parse_segment, conflicts_with = "key")]
    segment: Option<Segment>,
    /// Continue after this cursor, which the same scan has printed
    #[arg(long, value_name = "HEX", value_parser = from_hex)]
    cursor: Option<Bytes>,
    /// If the scan stops at --limit and more entries may follow, print its cursor to standard error
    #[arg(long)]
    print_cursor: bool,
    /// Session token for --level one in a raft keyspace, as for `get`
    #[arg(long, value_name = "VERSION", requires = "key")]
    min_version: Option<u64>,
}

impl Scan {
    pub(super) async fn run(self) -> Result<()> {
        let common = &self.common;
        let [sort_from, sort_to, sort_prefix] = self.range.decode(common)?;
        // A paging loop whose scan has printed no cursor must not start again.
        if self.cursor.as_ref().is_some_and(Bytes::is_empty) {
            return Err(Exit::Usage
                .with_message("--cursor is empty; a scan that printed no cursor is complete"));
        }
        let request = ScanRequest {
            keyspace: common.keyspace.clone(),
            key: common.decode_key("key", self.key.clone().unwrap_or_default())?,
            sort_from,
            sort_to,
            sort_prefix,
            limit: self.limit,
            options: Some(common.read_options(self.min_version.unwrap_or(0))),
            tablet: None,
            cursor: self.cursor.clone().unwrap_or_default(),
            reverse: self.reverse,
            keys_only: self.keys_only,
            segment: self.segment,
        };
        let pages = Pages::new(common.target.failover(Duration::MAX)?, request);
        let mut cursor = Bytes::new();
        self.print_all(pages, &mut cursor).await.map_err(|error| {
            if cursor.is_empty() {
                return error;
            }
            let (cause, cursor) = (error.message, hex::encode(&cursor));
            error.exit.with_message(format!("{cause}. To continue, add --cursor {cursor}"))
        })
    }

    /// Prints all pages, and keeps the `cursor` of the last one that was printed.
    fn print_all<'a>(
        &'a self,
        mut pages: Pages<ScanRequest>,
        cursor: &'a mut Bytes,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut has_warned = false;
            let to_error = |error| match &error {
                // Every version has scans, so only another service fails without a message.
                CallError::Failed(failure) if failure.status.message().is_empty() => explain(error),
                _ => explain_or_upgrade(error, NO_CURSORS),
            };
            while let Some(page) = pages.next().await.map_err(to_error)? {
                if self.print_cursor && page.cursor.is_empty() {
                    return Err(Exit::Failed.with_message(NO_CURSORS));
                }
                if page.substitutes > 0 && !std::mem::replace(&mut has_warned, true) {
                    output::print_stderr(SUBSTITUTES_WARNING);
                }
                let lines: Vec<_> = page.entries.iter().map(|entry| self.line(entry)).collect();
                if !output::write(&lines.concat())? {
                    break;
                }
                let is_at_limit = self.limit > 0 && pages.request().limit == 0;
                if self.print_cursor && is_at_limit && !page.is_last {
                    output::print_stderr(&hex::encode(&page.cursor));
                }
                *cursor = page.cursor;
            }
            Ok(())
        })
    }

    /// Formats an entry, including the newline.
    fn line(&self, entry: &Entry) -> Vec<u8> {
        let (keys, values) = (self.common.encoding.keys(), self.common.encoding.values());
        let value = entry.values.first().map(|newest| &newest.value);
        if self.common.target.json {
            let mut fields =
                vec![keys.json_field("key", &entry.key), keys.json_field("sort", &entry.sort)];
            if let Some(value) = value {
                fields.push(values.json_field("value", value));
                fields.push(("values".to_owned(), entry.values.len().into()));
            }
            let version = entry.values.first().map(|it| it.version).filter(|it| *it != 0);
            fields.extend(version.map(|version| ("version".to_owned(), version.into())));
            return output::json_line(&serde_json::Value::from_iter(fields)).into_bytes();
        }
        let separator = if entry.sort.is_empty() { "" } else { "/" };
        if self.raw {
            let (key, sort) = (keys.raw(&entry.key), keys.raw(&entry.sort));
            let value = value.map(|value| [b" = ", &values.raw(value)[..]].concat());
            return [&key, separator.as_bytes(), &sort, &value.unwrap_or_default(), b"\n"].concat();
        }
        let key = self.common.display_key(&entry.key, &entry.sort);
        let value = value.map(|value| format!(" = {}", values.display(value))).unwrap_or_default();
        format!("{key}{value}\n").into_bytes()
    }
}
