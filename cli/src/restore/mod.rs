//! `treering restore`: verifies a backup, prepares the keyspaces, and writes the entries.
//!
//! Every check comes before the first write. Writing an entry replaces its current values, so an
//! interrupted restore can repeat the writes after its last checkpoint.

mod archive;
mod arguments;
mod batches;
mod cluster_backup;
mod conditional;
mod copy;
mod dynamodb;
mod existing;
mod input;
mod keyspace;
mod progress;
mod progress_file;
mod report;
mod session;
mod source;
mod time;
mod verify;

pub use source::{Contents, OpenNodeBackups, Source, Visitor};
pub use treering_archive::{Definition, Retention};

use crate::base::exit::{Exit, Result};
use crate::base::system::wall_ms;
use crate::options::factor::parse_factor;
use arguments::Restore;
use clap::Subcommand;
use input::Input;

#[derive(Debug, Subcommand)]
#[allow(private_interfaces, missing_docs, reason = "only clap constructs the variants")]
pub enum RestoreCommand {
    /// Load an archive or a backup into a running cluster of any size
    ///
    /// Takes an archive (`treering archive`), one cluster backup (`treering backup --cluster`), or
    /// the node backups and checkpoints of one cluster, which are merged. The backup is verified
    /// before the first write, and is never modified. Missing keyspaces are created, which requires
    /// the admin permission. Existing ones must be empty.
    ///
    /// If a restore is interrupted, run the same command again to resume it, with the same point in
    /// time. Its progress is stored in `$XDG_STATE_HOME/treering` or `~/.local/state/treering`.
    /// With --overwrite or --merge, a restore always starts from the beginning.
    Restore(Restore),
}

impl RestoreCommand {
    /// Runs the command and prints its result.
    pub async fn run(self, open_node_backups: OpenNodeBackups) -> Result<()> {
        let RestoreCommand::Restore(arguments) = self;
        let at_ms = arguments.at.unwrap_or_default().resolve_ms(wall_ms());
        let factor = arguments.factor.as_deref().map(parse_factor).transpose()?;
        let input = Input::open(&arguments.paths, &arguments.storage, open_node_backups).await?;
        if arguments.at.is_some() && matches!(input, Input::Backup(_)) {
            return Err(Exit::Usage.with_message(
                "--at requires an archive (`treering archive`), and this backup has only one \
                 point in time; omit --at",
            ));
        }
        match arguments.verify {
            true => verify::run(&arguments, input, at_ms).await,
            false => session::run(&arguments, input, at_ms, factor).await,
        }
    }
}
