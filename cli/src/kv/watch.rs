//! `treering watch`.

use super::changes::SILENCE_MAX;
use super::{KvOptions, UNSUPPORTED};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::connection::errors::explain_or_upgrade;
use std::ffi::OsString;
use treering_client::proto::WatchRequest;
use treering_client::proto::watch_response::Change;
use treering_client::unstable::Pages;

/// The arguments of `treering watch`.
#[derive(clap::Args, Debug)]
pub(crate) struct Watch {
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
        let request = WatchRequest {
            keyspace: common.keyspace.clone(),
            key: common.decode_key("key", self.key.clone())?,
            sort: is_one_entry.then_some(decode("sort", &self.sort)?),
            sort_prefix: decode("prefix", &self.prefix)?,
            after_version: self.after,
        };
        let mut pages = Pages::new(common.target.failover(SILENCE_MAX)?, request);
        let result = self.print_all(&mut pages).await;
        result.map_err(|mut error| {
            if matches!(error.exit, Exit::Unreachable | Exit::Unavailable) {
                if common.target.addresses().count() == 1 {
                    error.message += ". For failover, list several addresses in --node";
                }
                if let Some(version) = pages.request().after_version {
                    error.message += &format!(". To continue, add --after {version}");
                }
            }
            error
        })
    }

    async fn print_all(&self, pages: &mut Pages<WatchRequest>) -> Result<()> {
        let (key, mut remaining) = (pages.request().key.clone(), self.limit.unwrap_or(u64::MAX));
        while let Some(page) =
            pages.next().await.map_err(|it| explain_or_upgrade(it, UNSUPPORTED))?
        {
            for changes in page.changes.chunk_by(|one, next| one.version == next.version) {
                let lines: String = changes.iter().map(|it| self.line(&key, it)).collect();
                remaining = remaining.saturating_sub(changes.len() as u64);
                if !output::write(lines.as_bytes())? || remaining == 0 {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Formats a change, including the newline.
    fn line(&self, key: &[u8], change: &Change) -> String {
        let (common, value) = (&self.common, change.value.as_ref());
        if common.target.json {
            let fields = common.change_fields(key, &change.sort, value, change.version);
            return output::json_line(&fields.into());
        }
        common.change_line(key, &change.sort, value, change.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, Command, FromArgMatches};
    use treering_client::proto::Value;

    #[test]
    fn json_has_both_the_position_and_the_version_of_the_value() {
        let command = Watch::augment_args(Command::new("watch"));
        let matches = command.get_matches_from(["watch", "oak", "--json"]);
        let watch = Watch::from_arg_matches(&matches).unwrap();
        let value = Some(Value { version: 5, ..Value::default() });
        let line = watch.line(b"oak", &Change { value, version: 9, ..Change::default() });
        assert!(line.contains(r#""version":9"#) && line.contains(r#""value_version":5"#), "{line}");
    }
}
