//! The `--replication-factor` option.

use crate::base::exit::{CommandError, Result};
use std::collections::HashMap;

/// Parses a replication factor, such as `3` or `dc1=3,dc2=2`, into the `replicas` and `datacenters`
/// fields of a request.
pub(crate) fn parse_factor(text: &str) -> Result<(u32, HashMap<String, u32>)> {
    if let Ok(replicas) = text.parse() {
        return Ok((replicas, HashMap::new()));
    }
    let per_datacenter = text.split(',').map(|part| {
        let (name, count) = part.split_once('=')?;
        Some((name.trim().to_owned(), count.trim().parse().ok()?))
    });
    let per_datacenter: Option<HashMap<String, u32>> = per_datacenter.collect();
    let detail =
        || format!("invalid value {text:?}; use a number, or one per datacenter as in dc1=3,dc2=2");
    Ok((0, per_datacenter.ok_or_else(|| CommandError::setting("replication-factor", detail()))?))
}
