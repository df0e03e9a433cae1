//! `treering changes`, and the formats of a change that `watch` shares.

use super::{KvOptions, UNSUPPORTED, cursor_file};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::connection::errors::explain_or_upgrade;
use crate::options::encoding::from_hex;
use crate::options::segment::parse_segment;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use treering_client::proto::changes_request::Start;
use treering_client::proto::changes_response::Change;
use treering_client::proto::{ChangesRequest, Segment, Value};
use treering_client::unstable::Pages;

/// A node whose progress report is this late counts as unreachable.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Origin {
    /// The oldest retained change
    Oldest,
    /// The next change
    Now,
    /// The current entries, followed by all later changes
    Scan,
}

/// The arguments of `treering changes`.
#[derive(clap::Args, Debug)]
pub(crate) struct Changes {
    #[command(flatten)]
    common: KvOptions,
    /// Wait for further changes instead of exiting
    #[arg(long, short)]
    follow: bool,
    /// Print only the changes of the partition keys that start with these bytes
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// Print one of COUNT disjoint parts of the keyspace, numbered from 0
    #[arg(long, value_name = "INDEX/COUNT", value_parser = parse_segment)]
    segment: Option<Segment>,
    /// Where to start if there is no cursor
    #[arg(long, value_name = "START", default_value = "oldest")]
    from: Origin,
    /// Continue after this cursor, from a run with the same keyspace, prefix and segment
    #[arg(long, value_name = "HEX", value_parser = from_hex, conflicts_with = "cursor_file")]
    cursor: Option<Bytes>,
    /// Continue after the cursor in this file if it exists, and update it after printing changes
    #[arg(long, value_name = "FILE")]
    cursor_file: Option<PathBuf>,
    /// Print the last cursor to standard error at the end
    #[arg(long, conflicts_with = "follow")]
    print_cursor: bool,
}

impl Changes {
    pub(super) async fn run(self) -> Result<()> {
        // A script that has lost its cursor must not silently start elsewhere.
        if self.cursor.as_ref().is_some_and(Bytes::is_empty) {
            return Err(Exit::Usage.with_message("--cursor is empty; omit it to start at --from"));
        }
        let stored = self.cursor_file.as_deref().map(cursor_file::load).transpose()?;
        let start = match self.from {
            Origin::Oldest => Start::Oldest,
            Origin::Now => Start::Now,
            Origin::Scan => Start::Scan,
        };
        let request = ChangesRequest {
            keyspace: self.common.keyspace.clone(),
            key_prefix: self
                .common
                .decode_key("prefix", self.prefix.clone().unwrap_or_default())?,
            segment: self.segment,
            start: start.into(),
            cursor: stored.or(self.cursor.clone()).unwrap_or_default(),
            follow: self.follow,
            ..ChangesRequest::default()
        };
        let mut pages = Pages::new(self.common.target.failover(SILENCE_MAX)?, request);
        let result = self.print_all(&mut pages).await;
        result.map_err(|mut error| {
            let cursor = &pages.request().cursor;
            match (error.exit, &self.cursor_file) {
                (Exit::WatchGap, Some(_)) => {
                    error.message += " (remove the cursor file, and pass --from scan)";
                }
                (Exit::WatchGap, None) => error.message += " (--from scan, without a cursor)",
                (Exit::Unreachable | Exit::Unavailable, None) if !cursor.is_empty() => {
                    error.message +=
                        &format!(". To continue, add --cursor {}", hex::encode(cursor));
                }
                _ => {}
            }
            error
        })
    }

    fn print_all<'a>(
        &'a self,
        pages: &'a mut Pages<ChangesRequest>,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut cursor = Bytes::new();
            while let Some(page) =
                pages.next().await.map_err(|it| explain_or_upgrade(it, UNSUPPORTED))?
            {
                let lines: String = page.changes.iter().map(|change| self.line(change)).collect();
                if !output::write(lines.as_bytes())? {
                    break;
                }
                if let Some(path) = self.cursor_file.as_deref().filter(|_| page.cursor != cursor) {
                    cursor_file::store(path, &page.cursor)?;
                }
                cursor = page.cursor;
            }
            if self.print_cursor {
                output::print_stderr(&hex::encode(cursor));
            }
            Ok(())
        })
    }

    /// Formats a change, including the newline.
    fn line(&self, change: &Change) -> String {
        let (common, Change { key, sort, value, version, .. }) = (&self.common, change);
        if !common.target.json {
            return common.change_line(key, sort, value.as_ref(), *version);
        }
        let mut fields = common.change_fields(key, sort, value.as_ref(), *version);
        fields.insert("is_scanned".to_owned(), change.is_scanned.into());
        fields.insert("is_expired".to_owned(), change.is_expired.into());
        if let Some(old) = &change.old_value {
            let old_fields = common.value_fields(old).into_iter();
            fields.extend(old_fields.map(|(name, value)| (format!("old_{name}"), value)));
        } else if change.is_old_value_known {
            fields.insert("old_value".to_owned(), serde_json::Value::Null);
        }
        output::json_line(&fields.into())
    }
}

impl KvOptions {
    /// Returns the JSON members of a put, or of a deletion if there is no value. In a watch,
    /// `version` is the position to resume after, which can exceed the version of the value.
    pub(super) fn change_fields(
        &self,
        key: &[u8],
        sort: &[u8],
        value: Option<&Value>,
        version: u64,
    ) -> serde_json::Map<String, serde_json::Value> {
        let mut fields = value.map(|value| self.value_fields(value)).unwrap_or_default();
        fields.extend([
            self.encoding.keys().json_field("key", key),
            self.encoding.keys().json_field("sort", sort),
            ("version".to_owned(), version.into()),
            ("is_deleted".to_owned(), value.is_none().into()),
        ]);
        fields.extend(value.map(|it| ("value_version".to_owned(), it.version.into())));
        fields
    }

    /// Formats a put or a deletion as text, including the newline.
    pub(super) fn change_line(
        &self,
        key: &[u8],
        sort: &[u8],
        value: Option<&Value>,
        version: u64,
    ) -> String {
        let (key, values) = (self.display_key(key, sort), self.encoding.values());
        match value {
            Some(it) => format!("{version} put {key} = {}\n", values.display(&it.value)),
            None => format!("{version} delete {key}\n"),
        }
    }
}
