//! The `--segment` option.

use treering_client::proto::Segment;

/// Parses `INDEX/COUNT`.
pub(crate) fn parse_segment(text: &str) -> Result<Segment, &'static str> {
    let parts = text.split_once('/');
    match parts.and_then(|(index, count)| index.parse().ok().zip(count.parse().ok())) {
        Some((index, count)) if index < count => Ok(Segment { index, count }),
        _ => Err("use INDEX/COUNT with an index from 0 to COUNT - 1, such as 0/4"),
    }
}
