//! `keyspace keep-changes`, and `keyspace create --keep-changes`.

use treering_cli::base::duration::parse_seconds;
use treering_cli::base::exit::{Exit, Result};
use treering_cli::connection::Target;
use treering_cli::connection::target::call;
use treering_client::proto::change_admin_client::ChangeAdminClient;
use treering_client::proto::{
    ChangeRetention, CreateKeyspaceRequest, CreateKeyspaceResponse,
    CreateKeyspaceWithChangesRequest, KeepChangesRequest,
};
use treering_status::size::parse_size;

const FEATURE: &str = "change streams";

/// The settings of a change stream other than its duration.
#[derive(clap::Args, Debug)]
pub(crate) struct RetentionOptions {
    /// Keep the previous value with each change
    #[arg(long, requires = "keep_changes")]
    old_values: bool,
    /// Size limit for one copy of the changes, such as 500MiB. Each tablet gets an equal share, and
    /// deletes its oldest changes early to stay within it [default: the current limit, or 16GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "keep_changes")]
    changes_size: Option<u64>,
}

/// Parses how long changes are kept into seconds. "off" is 0.
pub(super) fn parse_keep_s(text: &str) -> std::result::Result<u32, &'static str> {
    match parse_seconds(text) {
        _ if text == "off" => Ok(0),
        Ok(0) => Err("use a duration above 0, or \"off\" to keep no changes"),
        parsed => parsed,
    }
}

impl RetentionOptions {
    /// Returns the settings for a result of [`parse_keep_s`], or `None` if the stream is off.
    pub(super) fn with_duration(
        self,
        keep_s: u32,
        stops_old_values: bool,
    ) -> Result<Option<ChangeRetention>> {
        let (old_values, bytes_max) = (self.old_values, self.changes_size.unwrap_or(0));
        match u64::from(keep_s) * 1000 {
            0 if old_values || stops_old_values || bytes_max > 0 => Err(Exit::Usage.with_message(
                "--old-values, --no-old-values and --changes-size cannot be used with \"off\"",
            )),
            0 => Ok(None),
            keep_ms => Ok(Some(ChangeRetention { keep_ms, bytes_max, old_values })),
        }
    }
}

pub(super) async fn create_keyspace(
    target: &Target,
    keyspace: CreateKeyspaceRequest,
    retention: ChangeRetention,
) -> Result<CreateKeyspaceResponse> {
    let request =
        CreateKeyspaceWithChangesRequest { keyspace: Some(keyspace), retention: Some(retention) };
    call!(target, Change, ChangeAdminClient::new, create_keyspace_with_changes(request), FEATURE)
}

/// Applies a result of [`RetentionOptions::with_duration`]. Its unset settings stay as they are.
pub(super) async fn keep(
    target: &Target,
    name: String,
    retention: Option<ChangeRetention>,
    stops_old_values: bool,
) -> Result<()> {
    let ChangeRetention { keep_ms, bytes_max, old_values } = retention.unwrap_or_default();
    let request = KeepChangesRequest {
        name,
        keep_ms: retention.is_some().then_some(keep_ms),
        bytes_max: (bytes_max > 0).then_some(bytes_max),
        old_values: (old_values || stops_old_values).then_some(old_values),
    };
    call!(target, Change, ChangeAdminClient::new, keep_changes(request), FEATURE).map(drop)
}
