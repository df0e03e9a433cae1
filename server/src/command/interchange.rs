use super::exit::Result;

#[derive(Debug, clap::Subcommand)]
pub(super) enum InterchangeCommand {}

impl InterchangeCommand {
    pub(super) async fn run(self) -> Result<()> {
        match self {}
    }
}
