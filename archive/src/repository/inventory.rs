//! Finds the files to which a chain refers.

use super::files::{READ_DEPTH, Repository};
use super::tree;
use crate::base::error::{Error, Result};
use crate::format::catalog::{Base, Chain};
use crate::format::file::{File, Tree};
use crate::format::slice::Slice;
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;

#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) files: BTreeSet<File>,
    /// The indexes and pages that are missing or corrupt. `files` lacks them and their children.
    pub(crate) errors: Vec<Error>,
}

impl Inventory {
    pub(crate) async fn of(repository: &Repository, chain: &Chain) -> Result<Inventory> {
        let (mut inventory, bases) =
            (Inventory::default(), chain.bases.iter().chain(&chain.pending));
        let pages = bases.flat_map(|base| base.pages.clone()).collect();
        inventory.add(repository, pages, true).await?;
        inventory.add(repository, chain.log.clone(), false).await?;
        Ok(inventory)
    }

    pub(super) async fn of_base(repository: &Repository, base: &Base) -> Result<Inventory> {
        let mut inventory = Inventory::default();
        inventory.add(repository, base.pages.clone(), true).await.map(|()| inventory)
    }

    async fn add(&mut self, repository: &Repository, mut nodes: Tree, is_base: bool) -> Result<()> {
        while !nodes.is_empty() {
            let reads = stream::iter(std::mem::take(&mut nodes)).map(|node| async move {
                let (mut children, mut slices) = (Tree::new(), Vec::<Slice>::new());
                if node.height > 0 {
                    children = tree::children(repository, node).await?;
                } else if is_base {
                    slices = repository.read_json(&node.file.name()).await?;
                }
                Ok::<_, Error>((node.file, children, slices))
            });
            let mut reads = reads.buffered(READ_DEPTH);
            while let Some(read) = reads.next().await {
                match read {
                    Ok((file, children, slices)) => {
                        self.files.extend(slices.iter().flat_map(Slice::files).chain([file]));
                        nodes.extend(children);
                    }
                    Err(error) if error.is_bad_file() => self.errors.push(error),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}
