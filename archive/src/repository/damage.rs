//! Finds the times that cannot be restored because of bad files.

use super::files::Repository;
use super::inventory::Inventory;
use super::tree;
use crate::base::error::Result;
use crate::format::catalog::Chain;
use crate::format::file::{File, Node};
use crate::format::window::Window;

pub(crate) type IsBad<'a> = &'a (dyn Fn(&File) -> bool + Sync);

/// Returns the periods of a chain that need a bad file, in order. The last one may have no end.
pub(crate) async fn lost_periods(
    repository: &Repository,
    chain: &Chain,
    is_bad: IsBad<'_>,
) -> Result<Vec<Window>> {
    let (bad_nodes, mut periods) = (bad_nodes(repository, chain, is_bad).await?, Vec::new());
    for (index, base) in chain.bases.iter().enumerate() {
        let (base_ms, next) = (base.end.div_ceil(1000), chain.bases.get(index + 1));
        let last_ms = next.map_or(u64::MAX, |it| it.end.div_ceil(1000).saturating_sub(1));
        let Inventory { files, errors } = Inventory::of_base(repository, base).await?;
        let needed = bad_nodes.iter().filter(|node| node.last > base.start);
        let first_ms = match errors.is_empty() && !files.iter().any(is_bad) {
            true => needed.map(|node| node.first.div_ceil(1000).max(base_ms)).min(),
            false => Some(base_ms),
        };
        let Some(first_ms) = first_ms.filter(|it| *it <= last_ms) else { continue };
        let adjacent = periods.pop_if(|it: &mut Window| it.last_ms + 1 == first_ms);
        periods.push(Window { first_ms: adjacent.map_or(first_ms, |it| it.first_ms), last_ms });
    }
    Ok(periods)
}

/// Returns the files and indexes of the log that cannot be read.
async fn bad_nodes(repository: &Repository, chain: &Chain, is_bad: IsBad<'_>) -> Result<Vec<Node>> {
    let (mut nodes, mut bad) = (chain.log.clone(), Vec::new());
    while let Some(node) = nodes.pop() {
        if is_bad(&node.file) {
            bad.push(node);
        } else if node.height > 0 {
            match tree::children(repository, node).await {
                Ok(children) => nodes.extend(children),
                Err(error) if error.is_bad_file() => bad.push(node),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(bad)
}
