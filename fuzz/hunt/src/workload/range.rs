//! Checks the result of a range scan against the values that each key is allowed to have.

use super::commit_tracker::AllowedValues;
use crate::runner::Failure;
use treering_lsm::{PinnedSlice, ReadOptions};

/// Checks that `actual` holds the first entries of the range in `options`, or the last ones if
/// `reverse`. If `is_complete`, it must hold all of them.
pub(super) fn check_range(
    allowed_values: &AllowedValues,
    keyspace: u8,
    options: &ReadOptions,
    reverse: bool,
    found: &[(Vec<u8>, PinnedSlice)],
    is_complete: bool,
) -> Result<(), Failure> {
    let lower = options.lower_bound.clone().unwrap_or_default();
    let inside = allowed_values.range((keyspace, lower)..).take_while(|((of, key), _)| {
        *of == keyspace && options.upper_bound.as_ref().is_none_or(|upper| key < upper)
    });
    let mut inside: Vec<_> = inside.map(|((_, key), choices)| (key, choices)).collect();
    if reverse {
        inside.reverse();
    }
    let mut found = found.iter().peekable();
    for (key, choices) in inside {
        match found.peek() {
            Some((at, value)) if at == key => {
                if !choices.iter().any(|choice| choice.as_deref() == Some(&**value)) {
                    return Err(format!(
                        "a scan returned a wrong value for {}",
                        key.escape_ascii()
                    ));
                }
                found.next();
            }
            None if !is_complete => return Ok(()),
            _ if choices.contains(&None) => {}
            _ => return Err(format!("a scan skipped {}", key.escape_ascii())),
        }
    }
    match found.next() {
        Some((key, _)) => {
            Err(format!("a scan returned {}, which should not exist", key.escape_ascii()))
        }
        None => Ok(()),
    }
}
