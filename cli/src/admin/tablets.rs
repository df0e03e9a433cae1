//! `keyspace set-tablets`.

use crate::base::exit::Result;
use crate::connection::errors::requires_upgrade;
use crate::connection::{Effect, Target};
use treering_client::proto::SetTabletsRequest;
use treering_client::proto::tablet_admin_client::TabletAdminClient;

#[derive(clap::Args, Debug)]
pub(crate) struct SetTablets {
    #[command(flatten)]
    target: Target,
    /// Keyspace name
    name: String,
    /// Number of tablets: a power of two, from the current number up to 65536
    count: u32,
    /// Let the keyspace split further as the data, the load or the cluster grows
    #[arg(long, conflicts_with = "fixed")]
    automatic: bool,
    /// Turn automatic splits off
    #[arg(long)]
    fixed: bool,
}

impl SetTablets {
    pub(super) async fn run(self) -> Result<()> {
        let SetTablets { target, name, count, automatic, fixed } = self;
        let request =
            SetTabletsRequest { name, count, is_fixed: (automatic || fixed).then_some(fixed) };
        let send = async |channel, request| {
            TabletAdminClient::new(channel)
                .set_tablets(request)
                .await
                .map_err(requires_upgrade("splits"))
        };
        target.call(Effect::Change, request, send).await.map(drop)
    }
}
