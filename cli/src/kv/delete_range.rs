//! `treering delete-range`.

use super::range::RangeOptions;
use super::{KvOptions, UNSUPPORTED};
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::base::text::counted;
use crate::connection::errors::explain_or_upgrade;
use serde_json::json;
use std::ffi::OsString;
use std::time::Duration;
use treering_client::proto::DeleteRangeRequest;
use treering_client::unstable::Pages;

/// The arguments of `treering delete-range`.
#[derive(clap::Args, Debug)]
pub(crate) struct DeleteRange {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key
    key: OsString,
    #[command(flatten)]
    range: RangeOptions,
}

/// What the nodes have reported so far.
#[derive(Default)]
struct Totals {
    deleted_count: u64,
    substitute_count: u32,
}

impl DeleteRange {
    pub(super) async fn run(self) -> Result<()> {
        let common = &self.common;
        let [sort_from, sort_to, sort_prefix] = self.range.decode(common)?;
        let request = DeleteRangeRequest {
            keyspace: common.keyspace.clone(),
            key: common.decode_key("key", self.key.clone())?,
            sort_from,
            sort_to,
            sort_prefix,
            options: Some(common.write_options()?),
            cursor: Default::default(),
        };
        let mut totals = Totals::default();
        let result = self.delete(request, &mut totals).await;
        let Totals { deleted_count, substitute_count } = totals;
        let entries = counted(deleted_count, "entry");
        result.map_err(|error| match error.exit {
            Exit::Failed | Exit::Denied | Exit::Usage if deleted_count == 0 => error,
            exit => exit.with_message(format!(
                "{}. The range may be partly deleted ({entries} confirmed); repeat the command",
                error.message
            )),
        })?;
        if common.target.json {
            let summary = json!({ "deleted": deleted_count, "substitutes": substitute_count });
            return output::print_json(&summary);
        }
        if substitute_count > 0 {
            output::print_stderr(
                "substitutes responded for unavailable replicas, so some entries may remain",
            );
        }
        output::print_line(&format!("deleted {entries}"))
    }

    /// Deletes all pages. A range delete is safe to repeat, so it fails over like a read.
    async fn delete(&self, request: DeleteRangeRequest, totals: &mut Totals) -> Result<()> {
        let mut pages = Pages::new(self.common.target.failover(Duration::MAX)?, request);
        while let Some(page) =
            pages.next().await.map_err(|it| explain_or_upgrade(it, UNSUPPORTED))?
        {
            totals.deleted_count += page.deleted;
            totals.substitute_count = totals.substitute_count.max(page.substitutes);
        }
        Ok(())
    }
}
