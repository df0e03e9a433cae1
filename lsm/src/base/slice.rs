//! Reference-counted byte slices, which let reads return values without copying them.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// The owner of the bytes behind a [`PinnedSlice`], such as a cached block, a memtable or a vector.
pub trait Owner: Send + Sync {}
impl<T: Send + Sync> Owner for T {}

/// An immutable byte slice that keeps its underlying block or memtable in memory. It dereferences
/// to `[u8]`.
///
/// Holding a slice pins the whole block (about 4 KiB by default) or the whole memtable (up to the
/// write buffer size). To keep a value for a long time, copy it with `to_vec`.
#[derive(Clone)]
pub struct PinnedSlice {
    _owner: Option<Arc<dyn Owner>>,
    pointer: *const u8,
    length: usize,
}

// SAFETY: the bytes are immutable for the lifetime of `_owner`, which is `Send + Sync`.
unsafe impl Send for PinnedSlice {}
// SAFETY: as for `Send`. The type allows only shared reads.
unsafe impl Sync for PinnedSlice {}

impl PinnedSlice {
    /// Returns an empty slice.
    pub fn empty() -> PinnedSlice {
        PinnedSlice { _owner: None, pointer: std::ptr::NonNull::dangling().as_ptr(), length: 0 }
    }

    /// Creates a slice of `bytes` that keeps `owner` alive.
    ///
    /// # Safety
    /// `bytes` must not be moved, freed or modified until the last clone of `owner` is dropped.
    #[inline]
    pub unsafe fn new(owner: Arc<dyn Owner>, bytes: &[u8]) -> PinnedSlice {
        PinnedSlice { _owner: Some(owner), pointer: bytes.as_ptr(), length: bytes.len() }
    }
}

impl From<Vec<u8>> for PinnedSlice {
    fn from(bytes: Vec<u8>) -> PinnedSlice {
        let owner: Arc<Vec<u8>> = Arc::new(bytes);
        let (pointer, length) = (owner.as_ptr(), owner.len());
        PinnedSlice { _owner: Some(owner), pointer, length }
    }
}

impl Deref for PinnedSlice {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: `new` requires the bytes to remain valid and unchanged for the lifetime of
        // `owner`, which this slice holds. An empty slice has a dangling but aligned pointer.
        // Tested by `clone_outlives_original_slice`.
        unsafe { std::slice::from_raw_parts(self.pointer, self.length) }
    }
}

impl AsRef<[u8]> for PinnedSlice {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for PinnedSlice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for PinnedSlice {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}

impl Eq for PinnedSlice {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_outlives_original_slice() {
        let slice = PinnedSlice::from(vec![1, 2, 3]);
        let copy = slice.clone();
        drop(slice);
        assert_eq!(copy, [1, 2, 3]);
        assert_eq!(PinnedSlice::empty(), []);
    }
}
