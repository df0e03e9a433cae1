use super::exit::Result;

#[derive(Debug, clap::Subcommand)]
pub(super) enum RecoverCommand {}

impl RecoverCommand {
    pub(super) async fn run(self) -> Result<()> {
        match self {}
    }
}
