//! `treering scan`.

use super::range::RangeOptions;
use super::{KvOptions, SUBSTITUTES_WARNING, client};
use crate::base::wire::v1::scan_response::Entry;
use crate::base::wire::v1::{ScanRequest, ScanResponse, Segment};
use crate::command::encoding::from_hex;
use crate::command::exit::{CommandError, Exit, Result};
use crate::command::output;
use crate::command::segment::parse_segment;
use crate::command::target::{Effect, classify_status};
use bytes::Bytes;
use std::ffi::OsString;

/// The arguments of `treering scan`.
#[derive(clap::Args, Debug)]
pub(in crate::command) struct Scan {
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

/// How far a scan has been printed.
struct Progress {
    /// The request for the rest.
    request: ScanRequest,
    has_warned: bool,
}

impl Scan {
    pub(super) async fn run(self) -> Result<()> {
        let common = &self.common;
        let [sort_from, sort_to, sort_prefix] = self.range.decode(common)?;
        // A paging loop whose scan has printed no cursor must not start again.
        if self.cursor.as_ref().is_some_and(Bytes::is_empty) {
            return Err(Exit::Usage.with_message("--cursor is empty; omit it for the first page"));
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
        let mut progress = Progress { request, has_warned: false };
        let result = self.print_all(&mut progress).await;
        result.map_err(|error| match &progress.request.cursor {
            cursor if cursor.is_empty() || Some(cursor) == self.cursor.as_ref() => error,
            cursor => {
                let (cause, cursor) = (error.message, hex::encode(cursor));
                error.exit.with_message(format!("{cause}. To continue, add --cursor {cursor}"))
            }
        })
    }

    /// Prints all pages. If the stream breaks, it continues on the first node that is serving.
    async fn print_all(&self, progress: &mut Progress) -> Result<()> {
        let open = async |channel, request| {
            let mut pages = client(channel).scan(request).await?.into_inner();
            Ok((pages.message().await?, pages))
        };
        loop {
            let request = progress.request.clone();
            let (mut page, mut pages) =
                self.common.target.call(Effect::Read, request, open).await?;
            let error = loop {
                let Some(current) = page else { return Ok(()) };
                if !self.print_page(current, progress)? {
                    return Ok(());
                }
                page = match pages.message().await {
                    Ok(page) => page,
                    Err(status) => break classify_status(&status, Effect::Read),
                };
            };
            let is_temporary = matches!(error.exit, Exit::Unreachable | Exit::Unavailable);
            if !is_temporary || progress.request.cursor.is_empty() {
                return Err(error);
            }
        }
    }

    /// Prints a page. Returns false if the scan has ended.
    fn print_page(&self, page: ScanResponse, progress: &mut Progress) -> Result<bool> {
        let request = &mut progress.request;
        if page.cursor.is_empty() && self.needs_cursors(request) {
            return Err(unsupported());
        }
        if page.substitutes > 0 && !std::mem::replace(&mut progress.has_warned, true) {
            output::print_stderr(SUBSTITUTES_WARNING);
        }
        let lines: Vec<_> = page.entries.iter().map(|entry| self.line(entry)).collect();
        if !output::write(&lines.concat())? || page.is_last {
            return Ok(false);
        }
        request.cursor = page.cursor;
        if let Some(options) = request.options.as_mut().filter(|_| !request.key.is_empty()) {
            options.min_version = options.min_version.max(page.tablet_version);
        }
        request.limit = request.limit.saturating_sub(page.entries.len() as u64);
        let is_at_limit = self.limit > 0 && request.limit == 0;
        if is_at_limit && self.print_cursor {
            output::print_stderr(&hex::encode(&request.cursor));
        }
        Ok(!is_at_limit)
    }

    /// Returns true if a node without cursors would silently ignore part of `request`.
    fn needs_cursors(&self, request: &ScanRequest) -> bool {
        let has_flag =
            self.reverse || self.keys_only || self.print_cursor || self.segment.is_some();
        has_flag || !request.sort_prefix.is_empty() || !request.cursor.is_empty()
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

fn unsupported() -> CommandError {
    Exit::Failed.with_message(
        "the node runs an older version, which has no cursors, --reverse, --prefix, --keys-only or \
         --segment; pass only upgraded nodes to --node",
    )
}
