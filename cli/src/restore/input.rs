//! Recognizes the kind of a backup by its contents, opens it, and selects its keyspaces.

use super::archive::OpenArchive;
use super::cluster_backup::ClusterBackup;
use super::progress::Progress;
use super::report::Findings;
use super::source::{Contents, OpenNodeBackups, Source};
use crate::backup::CURRENT;
use crate::backup::folder::Folder;
use crate::backup::manifest::{MANIFEST, PLAN};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::system::run_blocking;
use crate::options::storage::{StorageFlags, parse_location};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use treering_client::proto::ArchiveStatus;

pub(super) enum Input {
    Archive(Box<OpenArchive>),
    /// A cluster backup or node backups, which have one point in time.
    Backup(Arc<dyn Source>),
}

/// The keyspaces to restore.
pub(super) struct Selection {
    pub(super) source: Arc<dyn Source>,
    pub(super) keyspaces: Vec<Contents>,
}

impl Selection {
    pub(super) fn new(source: Arc<dyn Source>, name: Option<&str>) -> Result<Selection> {
        let mut keyspaces = source.keyspaces()?;
        let names: Vec<_> = keyspaces.iter().map(|it| it.definition.name.clone()).collect();
        keyspaces.retain(|it| name.is_none_or(|name| it.definition.name == name));
        match name.filter(|_| keyspaces.is_empty()) {
            None => Ok(Selection { source, keyspaces }),
            Some(name) => Err(Exit::Failed.with_message(format!(
                "the backup has no keyspace {name:?}; its keyspaces are {names:?}"
            ))),
        }
    }
}

impl Input {
    /// Opens the backup at `paths`, which may be URLs, without reading its entries.
    pub(super) async fn open(
        paths: &[PathBuf],
        storage: &StorageFlags,
        open_node_backups: OpenNodeBackups,
    ) -> Result<Input> {
        for path in paths {
            let text = path.to_string_lossy();
            let is_url = (text.contains("://") || text.starts_with("s3:")) && !path.exists();
            let location = match parse_location(&text) {
                location if is_url => location?,
                Ok(location) if kind_of(path)? == Kind::Other => location,
                // Other backups can have paths that are not valid for an archive.
                _ => continue,
            };
            let archive = OpenArchive::open(location.clone(), storage).await?;
            if paths.len() > 1 && (is_url || archive.is_some()) {
                return Err(Exit::Failed.with_message(format!(
                    "{location} is not a node backup, so it cannot be merged; specify only one"
                )));
            }
            if let Some(archive) = archive {
                return Ok(Input::Archive(Box::new(archive)));
            }
            if is_url {
                let folder = Folder::open(path, storage.s3_config.as_deref())?;
                let backup = run_blocking(move || ClusterBackup::open(folder)).await?;
                return Ok(Input::Backup(Arc::new(backup)));
            }
        }
        open_directories(paths, open_node_backups).map(Input::Backup)
    }

    /// See [`Source::identity`].
    pub(super) fn identity(&self) -> String {
        match self {
            Input::Archive(archive) => archive.identity(),
            Input::Backup(source) => source.identity(),
        }
    }

    /// Selects the keyspace `name`, or all, and finds their gaps. See [`OpenArchive::select`].
    pub(super) async fn select(
        &mut self,
        name: Option<&str>,
        at_ms: Option<u64>,
        status: Option<&ArchiveStatus>,
    ) -> Result<(Selection, Findings)> {
        let (source, mut findings) = match self {
            Input::Archive(it) => (it.select(name, at_ms, status).await?, it.findings.clone()),
            Input::Backup(source) => (Arc::clone(source), Findings::default()),
        };
        let selection = Selection::new(source, name)?;
        selection.keyspaces.iter().for_each(|contents| contents.report_gaps(&mut findings));
        if let (Input::Archive(archive), None, None) = (self, name, at_ms) {
            findings.losses.extend(archive.newer_data(&selection.keyspaces));
        }
        Ok((selection, findings))
    }

    /// Repeats the selection of an `earlier` run.
    pub(super) async fn select_again(
        self,
        name: Option<&str>,
        earlier: &Progress,
    ) -> Result<Selection> {
        let earlier = earlier.keyspaces.iter();
        let moments = earlier.clone().filter_map(|it| Some((&it.source_name[..], it.moment?)));
        let source = match self {
            Input::Archive(archive) => archive.select_again(moments).await?,
            Input::Backup(source) => source,
        };
        let selection = Selection::new(source, name)?;
        let names = selection.keyspaces.iter().map(|it| &it.definition.name);
        match names.eq(earlier.map(|it| &it.source_name)) {
            true => Ok(selection),
            false => Err(Exit::Failed.with_message("the interrupted restore has other keyspaces")),
        }
    }
}

/// The kinds of directories, told apart by their files so that one missing file changes nothing.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Kind {
    ClusterBackup,
    NodeBackup,
    Other,
}

fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths = directory.read_dir().and_then(|files| files.map(|it| Ok(it?.path())).collect());
    let mut paths: Vec<_> = paths.map_err(CommandError::file(directory))?;
    tiny_sort::stable::sort(&mut paths);
    Ok(paths)
}

fn kind_of(directory: &Path) -> Result<Kind> {
    let files = list(directory)?;
    let has = |matches: fn(&str) -> bool| {
        let files = files.iter().filter(|path| path.is_file());
        files.filter_map(|path| path.file_name()?.to_str()).any(matches)
    };
    let is_partial = has(|name| name == PLAN) || directory.extension() == Some("partial".as_ref());
    if is_partial && !has(|name| name == MANIFEST) {
        return Err(Exit::Failed.with_message(format!(
            "{} is an incomplete backup; run `treering backup` again to complete it",
            directory.display()
        )));
    }
    Ok(if has(|name| name == CURRENT || name.starts_with("MANIFEST-")) {
        Kind::NodeBackup
    } else if has(|name| name == MANIFEST || name == "000001.zst") {
        Kind::ClusterBackup
    } else {
        Kind::Other
    })
}

fn open_directories(
    directories: &[PathBuf],
    open_node_backups: OpenNodeBackups,
) -> Result<Arc<dyn Source>> {
    let refuse = |path: &Path, problem: &str| {
        Err(Exit::Failed.with_message(format!("{} {problem}", path.display())))
    };
    let mut backups = Vec::new();
    for directory in directories {
        let kind = kind_of(directory)?;
        let mut children = if kind == Kind::Other { list(directory)? } else { Vec::new() };
        children.retain(|path| path.is_dir() && !path.ends_with("lost+found"));
        if children.is_empty() {
            backups.push((kind, directory.clone()));
        }
        for child in children {
            backups.push((kind_of(&child)?, child));
        }
    }
    for (kind, path) in &backups {
        match kind {
            Kind::NodeBackup => {}
            Kind::Other => return refuse(path, "is not a backup; check the path"),
            Kind::ClusterBackup if backups.len() > 1 => {
                return refuse(
                    path,
                    "is a cluster backup, which cannot be merged; specify only one",
                );
            }
            Kind::ClusterBackup => {
                return Ok(Arc::new(ClusterBackup::open(Folder::Directory(path.clone()))?));
            }
        }
    }
    open_node_backups(&Vec::from_iter(backups.into_iter().map(|(_, path)| path)))
}
