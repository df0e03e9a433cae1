//! Test case reduction: shrinks a failing list to a shorter one that still fails.

/// The maximum number of candidate lists to test.
const ATTEMPTS_MAX: usize = 100;

/// Removes chunks from `list`, largest first, keeping each removal for which `still_fails` returns
/// true.
pub(super) fn reduce<T: Clone>(mut list: Vec<T>, still_fails: impl Fn(&[T]) -> bool) -> Vec<T> {
    let mut attempts = 0;
    let mut chunk_length = list.len().div_ceil(2);
    while chunk_length > 0 {
        let mut start = 0;
        while start < list.len() {
            if attempts == ATTEMPTS_MAX {
                return list;
            }
            attempts += 1;
            let end = (start + chunk_length).min(list.len());
            let shorter = [&list[..start], &list[end..]].concat();
            if still_fails(&shorter) { list = shorter } else { start = end }
        }
        chunk_length = (chunk_length / 2).min(list.len() / 2);
    }
    list
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reduced_list_is_short_and_still_fails() {
        let list: Vec<u32> = (0..1000).collect();
        let reduced = reduce(list, |list| list.contains(&13) && list.contains(&14));
        assert!(
            reduced.contains(&13) && reduced.contains(&14) && reduced.len() < 10,
            "{reduced:?}"
        );
    }
}
