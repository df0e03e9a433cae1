//! The `--replication-factor` option.

use crate::base::exit::{CommandError, Result};
use crate::base::text::escape;
use std::collections::HashMap;

/// The `replicas` and `datacenters` of a request: a total, or 0 and a count for each datacenter.
pub type Factor = (u32, HashMap<String, u32>);

/// Formats a factor as [`parse_factor`] accepts it, with escaped names.
pub fn format_factor((replicas, datacenters): &Factor) -> String {
    let parts = datacenters.iter().map(|(name, count)| format!("{}={count}", escape(name)));
    let mut parts = Vec::from_iter(parts);
    tiny_sort::stable::sort(&mut parts);
    if parts.is_empty() { replicas.to_string() } else { parts.join(",") }
}

/// Parses a replication factor, such as `3` or `dc1=3,dc2=2`.
pub fn parse_factor(text: &str) -> Result<Factor> {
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
