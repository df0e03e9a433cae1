//! Checks the result of a range scan against the values that each key is allowed to have.

use super::commit_tracker::AllowedValues;
use crate::runner::TestFailure;
use treering_lsm::{PinnedSlice, ReadOptions};

/// Checks that `actual` holds the first entries of the range in `options`, or the last ones if
/// `reverse`. If `is_complete`, it must hold all of them.
pub(super) fn check_range(
    allowed_values: &AllowedValues,
    keyspace: u8,
    options: &ReadOptions,
    reverse: bool,
    actual: &[(Vec<u8>, PinnedSlice)],
    is_complete: bool,
) -> Result<(), TestFailure> {
    let lower = options.lower_bound.clone().unwrap_or_default();
    let in_range =
        allowed_values.range((keyspace, lower)..).take_while(|((entry_keyspace, key), _)| {
            *entry_keyspace == keyspace
                && options.upper_bound.as_ref().is_none_or(|upper| key < upper)
        });
    let mut in_range: Vec<_> = in_range.map(|((_, key), candidates)| (key, candidates)).collect();
    if reverse {
        in_range.reverse();
    }
    let mut actual = actual.iter().peekable();
    for (key, candidates) in in_range {
        match actual.peek() {
            Some((actual_key, value)) if actual_key == key => {
                if !candidates.iter().any(|candidate| candidate.as_deref() == Some(&**value)) {
                    return Err(format!(
                        "a scan returned a wrong value for {}",
                        key.escape_ascii()
                    ));
                }
                actual.next();
            }
            None if !is_complete => return Ok(()),
            _ if candidates.contains(&None) => {}
            _ => return Err(format!("a scan skipped {}", key.escape_ascii())),
        }
    }
    match actual.next() {
        Some((key, _)) => {
            Err(format!("a scan returned {}, which should not exist", key.escape_ascii()))
        }
        None => Ok(()),
    }
}
