use super::exit::Result;

#[derive(Debug, clap::Subcommand)]
pub(super) enum RestoreCommand {}

impl RestoreCommand {
    pub(super) async fn run(self) -> Result<()> {
        match self {}
    }
}
