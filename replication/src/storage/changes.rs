//! The list of changes in a write.

use super::Change;
use std::ops::Deref;
use std::sync::Arc;

/// The changes of one write, in order.
///
/// Create it from a `Vec`, or from an `Arc` to keep the changes for a retry without copying them.
#[derive(Clone, Debug)]
pub struct Changes(Storage);

#[derive(Clone, Debug)]
enum Storage {
    Owned(Vec<Change>),
    Shared(Arc<Vec<Change>>),
}

impl From<Vec<Change>> for Changes {
    #[inline]
    fn from(changes: Vec<Change>) -> Changes {
        Changes(Storage::Owned(changes))
    }
}

impl From<Arc<Vec<Change>>> for Changes {
    #[inline]
    fn from(changes: Arc<Vec<Change>>) -> Changes {
        Changes(Storage::Shared(changes))
    }
}

impl From<Changes> for Vec<Change> {
    fn from(changes: Changes) -> Vec<Change> {
        match changes.0 {
            Storage::Owned(changes) => changes,
            Storage::Shared(changes) => Arc::unwrap_or_clone(changes),
        }
    }
}

impl Deref for Changes {
    type Target = [Change];

    #[inline(always)]
    fn deref(&self) -> &[Change] {
        match &self.0 {
            Storage::Owned(changes) => changes,
            Storage::Shared(changes) => changes,
        }
    }
}

impl<'a> IntoIterator for &'a Changes {
    type Item = &'a Change;
    type IntoIter = std::slice::Iter<'a, Change>;

    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl PartialEq for Changes {
    fn eq(&self, other: &Changes) -> bool {
        **self == **other
    }
}

impl Eq for Changes {}
