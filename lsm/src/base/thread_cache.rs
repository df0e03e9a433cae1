//! Access to per-thread caches that also works while the thread exits.
//!
//! The destructor of an application's thread-local variable may call the database after ours have
//! been destroyed. `LocalKey::with` would then abort the process.

use std::cell::RefCell;
use std::thread::LocalKey;

/// Calls `visit` with this thread's value of `key`, or with a temporary default if that has been
/// destroyed. Calls for one key must not nest.
#[inline(always)]
pub(crate) fn with_cache<T: Default, R>(
    key: &'static LocalKey<RefCell<T>>,
    visit: impl FnOnce(&mut T) -> R,
) -> R {
    let (mut temporary, mut borrowed);
    let value = match key.try_with(std::ptr::from_ref) {
        Ok(cell) => {
            // SAFETY: only this thread can destroy the value, which it does between the
            // destructors of other variables and so not during `visit`. Test:
            // `database_works_in_a_thread_local_destructor`.
            borrowed = unsafe { &*cell }.borrow_mut();
            &mut *borrowed
        }
        Err(_destroyed) => {
            temporary = T::default();
            &mut temporary
        }
    };
    visit(value)
}
