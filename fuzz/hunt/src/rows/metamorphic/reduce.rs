//! Test case reduction: shrinks a failing list to a shorter one that still fails.

/// The maximum number of candidate lists to test.
const TRIES_MAX: usize = 100;

/// Removes chunks from `list`, largest first, keeping each removal for which `still_fails` returns
/// true.
pub(super) fn reduce<T: Clone>(mut list: Vec<T>, shows: impl Fn(&[T]) -> bool) -> Vec<T> {
    let mut tries = 0;
    let mut piece = list.len().div_ceil(2);
    while piece > 0 {
        let mut from = 0;
        while from < list.len() {
            if tries == TRIES_MAX {
                return list;
            }
            tries += 1;
            let end = (from + piece).min(list.len());
            let shorter = [&list[..from], &list[end..]].concat();
            if shows(&shorter) { list = shorter } else { from = end }
        }
        piece = (piece / 2).min(list.len() / 2);
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_still_shows_it_and_is_short() {
        let list: Vec<u32> = (0..1000).collect();
        let left = reduce(list, |list| list.contains(&13) && list.contains(&14));
        assert!(left.contains(&13) && left.contains(&14) && left.len() < 10, "{left:?}");
    }
}
