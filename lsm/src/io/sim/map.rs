//! Shared mappings of the simulated disk, backed by ordinary memory.
//!
//! The disk cannot observe the storage engine's stores, so it reads the memory whenever it needs
//! the contents. It uses relaxed atomic loads of 8-byte words, which matches what another process
//! would see.

use crate::io::{AlignedBuffer, SharedMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

/// The memory behind a mapping. It is freed when the inode and the last handle release it.
pub(super) struct MapMemory {
    pointer: *mut u8,
    length: usize,
    _owner: AlignedBuffer,
}

// SAFETY: this type owns the memory and accesses it only through atomics. Users of the raw pointer
// must synchronize their own accesses.
unsafe impl Send for MapMemory {}
// SAFETY: all accesses through `&self` are atomic. Users of the raw pointer must synchronize their
// own accesses.
unsafe impl Sync for MapMemory {}

impl MapMemory {
    pub(super) fn new(bytes: &[u8]) -> MapMemory {
        let mut owner = AlignedBuffer::copy_of(bytes);
        MapMemory { pointer: owner.as_mut_ptr(), length: bytes.len(), _owner: owner }
    }

    pub(super) fn length(&self) -> usize {
        self.length
    }

    /// Copies the bytes at `offset` into `target`.
    pub(super) fn load(&self, offset: usize, target: &mut [u8]) {
        assert!(offset + target.len() <= self.length);
        let unaligned_bytes = (offset.next_multiple_of(8) - offset).min(target.len());
        let (leading, rest) = target.split_at_mut(unaligned_bytes);
        let mut words = rest.chunks_exact_mut(8);
        let mut position = offset + unaligned_bytes;
        for target in &mut words {
            // SAFETY: the word is in bounds (asserted above). It is aligned because the base is
            // 4096-aligned and `position` is a multiple of 8.
            let word = unsafe { AtomicU64::from_ptr(self.pointer.add(position).cast()) };
            target.copy_from_slice(&word.load(Ordering::Relaxed).to_ne_bytes());
            position += 8;
        }
        let trailing = words.into_remainder().iter_mut().zip(position..);
        for (target, position) in leading.iter_mut().zip(offset..).chain(trailing) {
            // SAFETY: the byte is in bounds (asserted above).
            let byte = unsafe { AtomicU8::from_ptr(self.pointer.add(position)) };
            *target = byte.load(Ordering::Relaxed);
        }
    }

    /// Copies `source` into the memory at `offset`.
    pub(super) fn store(&self, offset: usize, source: &[u8]) {
        assert!(offset + source.len() <= self.length);
        for (index, byte) in source.iter().enumerate() {
            // SAFETY: the byte is in bounds (asserted above).
            let target = unsafe { AtomicU8::from_ptr(self.pointer.add(offset + index)) };
            target.store(*byte, Ordering::Relaxed);
        }
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.length];
        self.load(0, &mut bytes);
        bytes
    }
}

/// A handle to a simulated mapping.
pub(super) struct SimMap {
    pub(super) memory: Arc<MapMemory>,
    pub(super) length: usize,
}

impl SharedMap for SimMap {
    fn pointer(&self) -> *mut u8 {
        self.memory.pointer
    }

    fn length(&self) -> usize {
        self.length
    }
}

impl fmt::Debug for SimMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimMap({} bytes)", self.length)
    }
}
