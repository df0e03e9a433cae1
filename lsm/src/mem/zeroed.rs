//! Allocates arrays of zeroed atomics without touching their pages, so that an array that is hardly
//! used hardly adds to the resident set.

/// Returns `count` default values.
///
/// # Safety
/// The default value of `T` must consist of zero bytes, and `T` must not be zero-sized.
pub(super) unsafe fn zeroed_slice<T: Default>(count: usize) -> Box<[T]> {
    let layout = std::alloc::Layout::array::<T>(count);
    // Loom's atomics are not plain integers.
    let (Ok(layout), false) = (layout, cfg!(loom) || count == 0) else {
        return (0..count).map(|_| T::default()).collect();
    };
    // SAFETY: the layout has a non-zero size.
    let pointer = unsafe { std::alloc::alloc_zeroed(layout) };
    if pointer.is_null() {
        std::alloc::handle_alloc_error(layout);
    }
    // SAFETY: the global allocator returned this memory for the layout of `count` values, and the
    // caller guarantees that zero bytes are a valid value.
    unsafe { Box::from_raw(std::ptr::slice_from_raw_parts_mut(pointer.cast(), count)) }
}
