//! `keyspace set-tablets`.

use treering_cli::base::exit::Result;
use treering_cli::connection::Target;
use treering_cli::connection::target::call;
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
        call!(target, Change, TabletAdminClient::new, set_tablets(request), "splits").map(drop)
    }
}
