//! The arguments of `treering restore`.

use super::existing::Merge;
use super::source::Contents;
use super::time::Time;
use crate::connection::Target;
use crate::options::storage::StorageFlags;
use clap::Args;
use serde_json::json;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(crate) struct Restore {
    #[command(flatten)]
    pub(super) target: Target,
    /// An archive or a cluster backup (a directory or s3://BUCKET/PREFIX), node backups, or a
    /// directory that contains only node backups
    #[arg(required = true, value_name = "TARGET")]
    pub(super) paths: Vec<PathBuf>,
    /// Restore an archive to this time: RFC 3339 (2026-05-01T14:30:00Z), "10m ago", "1h30m ago",
    /// "now" or "latest". A quorum keyspace gets its last backup before it [default: latest]
    #[arg(long, value_name = "TIME", value_parser = Time::parse)]
    pub(super) at: Option<Time>,
    /// Restore only this keyspace [default: all keyspaces]
    #[arg(long, short)]
    pub(super) keyspace: Option<String>,
    /// Restore --keyspace under this name
    #[arg(long = "as", value_name = "NAME", requires = "keyspace")]
    pub(super) new_name: Option<String>,
    /// Only check the backup, without contacting a cluster. In an archive, this checks the files of
    /// all points in time
    #[arg(long, conflicts_with_all = ["new_name", "factor", "overwrite", "merge"])]
    pub(super) verify: bool,
    /// Number of replicas, in total (3) or per datacenter (dc1=3,dc2=2) [default: as in the backup,
    /// adapted if it does not fit the cluster]
    #[arg(long = "replication-factor", visible_alias = "factor")]
    pub(super) factor: Option<String>,
    /// Write into keyspaces that are not empty. Entries of the backup replace those with the same
    /// key, and other entries remain
    #[arg(long)]
    pub(super) overwrite: bool,
    /// Write into keyspaces that are not empty, but only the entries that have no value there. This
    /// also brings back entries that were deleted or expired after the backup
    #[arg(long, conflicts_with = "overwrite")]
    pub(super) merge: bool,
    /// With --merge, also replace the entries whose values were written before those in the backup
    #[arg(long, requires = "merge")]
    pub(super) replace_older: bool,
    /// Continue an interrupted restore with the same arguments, even after more than 1 hour. Its
    /// remaining entries replace those with the same key
    #[arg(long, conflicts_with_all = ["verify", "overwrite", "merge"])]
    pub(super) resume: bool,
    /// Continue although some data cannot be restored, such as tablets that are in no node backup
    /// or the rest of a transaction. If a file of an archive is bad, restore the last intact time
    #[arg(long)]
    pub(super) accept_loss: bool,
    #[command(flatten)]
    pub(super) storage: StorageFlags,
}

impl Restore {
    /// Returns the name of a keyspace in the cluster.
    pub(super) fn name_of<'a>(&'a self, contents: &'a Contents) -> &'a str {
        self.new_name.as_ref().unwrap_or(&contents.definition.name)
    }

    /// Returns whether the keyspaces may be in use. Such a restore never resumes, because the
    /// entries of an earlier run may have changed.
    pub(super) fn is_in_place(&self) -> bool {
        self.overwrite || self.merge
    }

    pub(super) fn merge(&self) -> Option<Merge> {
        self.merge.then_some(if self.replace_older { Merge::AbsentOrOlder } else { Merge::Absent })
    }

    /// Returns a text that is equal for 2 runs only if one can continue the other.
    pub(super) fn command(&self, source_identity: &str) -> String {
        let Restore { keyspace, new_name, factor, .. } = self;
        let at = self.at.unwrap_or_default();
        json!([source_identity, at, keyspace, new_name, factor]).to_string()
    }
}
