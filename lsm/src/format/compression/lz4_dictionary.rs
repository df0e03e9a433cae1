//! Safe wrappers for the functions of LZ4 that take a dictionary. The `lz4` crate links them
//! (LZ4 1.10), but has no bindings for them.

use crate::base::thread_cache::with_cache;
use lz4 as _;
use std::cell::RefCell;
use std::ffi::{c_char, c_int, c_void};
use std::ptr::NonNull;

unsafe extern "C" {
    safe fn LZ4_createStream() -> *mut c_void;
    safe fn LZ4_compressBound(input_bytes: c_int) -> c_int;
    fn LZ4_freeStream(stream: *mut c_void) -> c_int;
    fn LZ4_resetStream_fast(stream: *mut c_void);
    fn LZ4_loadDict(stream: *mut c_void, content: *const c_char, bytes: c_int) -> c_int;
    fn LZ4_attach_dictionary(stream: *mut c_void, dictionary: *const c_void);
    fn LZ4_compress_fast_continue(
        stream: *mut c_void,
        input: *const c_char,
        output: *mut c_char,
        input_bytes: c_int,
        output_bytes: c_int,
        acceleration: c_int,
    ) -> c_int;
    fn LZ4_decompress_safe_usingDict(
        input: *const c_char,
        output: *mut c_char,
        input_bytes: c_int,
        output_bytes: c_int,
        dictionary: *const c_char,
        dictionary_bytes: c_int,
    ) -> c_int;
}

/// The size of a [`Stream`], which consists mostly of a hash table.
const STREAM_BYTES: usize = (16 << 10) + 32;

/// Skips some short matches, which save little and cost a decompression as much as long ones.
const ACCELERATION: c_int = 2;

/// An initialized `LZ4_stream_t`.
pub(super) struct Stream(NonNull<c_void>);

// SAFETY: the stream is plain heap memory that this value owns, and only `&mut self` modifies it.
unsafe impl Send for Stream {}
// SAFETY: as above.
unsafe impl Sync for Stream {}

impl Stream {
    /// Returns `None` if the allocation fails.
    pub(super) fn new() -> Option<Stream> {
        NonNull::new(LZ4_createStream()).map(Stream)
    }

    /// Appends `input` to `out` as one LZ4 block that may refer to `dictionary`.
    pub(super) fn compress(
        &mut self,
        dictionary: &Dictionary,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let input_bytes = c_int::try_from(input.len()).ok()?;
        // With this much room the compression cannot fail, which would invalidate the stream.
        let bound = Some(LZ4_compressBound(input_bytes)).filter(|&bound| bound > 0)?;
        out.reserve(bound as usize);
        // SAFETY: both streams are initialized, and the reset discards this stream's pointers to
        // the previous input and dictionary. LZ4 reads the dictionary and `input_bytes` of the
        // input, and initializes the returned number of bytes, at most `bound`, of spare capacity.
        unsafe {
            LZ4_resetStream_fast(self.0.as_ptr());
            LZ4_attach_dictionary(self.0.as_ptr(), dictionary.stream.0.as_ptr());
            let (input, output) = (input.as_ptr().cast(), out.spare_capacity_mut().as_mut_ptr());
            let stream = self.0.as_ptr();
            let bytes = LZ4_compress_fast_continue(
                stream,
                input,
                output.cast(),
                input_bytes,
                bound,
                ACCELERATION,
            );
            (bytes > 0).then(|| out.set_len(out.len() + bytes as usize))
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // SAFETY: `LZ4_createStream` allocated the stream, and it is not used again.
        unsafe { LZ4_freeStream(self.0.as_ptr()) };
    }
}

/// A dictionary that is indexed for compression.
pub(super) struct Dictionary {
    /// Points into `content`, which is therefore never modified.
    stream: Stream,
    content: Vec<u8>,
}

impl Dictionary {
    /// Returns `None` if an allocation fails.
    pub(super) fn new(content: Vec<u8>) -> Option<Dictionary> {
        let (stream, bytes) = (Stream::new()?, c_int::try_from(content.len()).ok()?);
        // SAFETY: the stream is initialized, and the buffer of `content` lives as long as it does.
        unsafe { LZ4_loadDict(stream.0.as_ptr(), content.as_ptr().cast(), bytes) };
        Some(Dictionary { stream, content })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        STREAM_BYTES + self.content.capacity()
    }
}

/// Up to this size, a dictionary and a value are decompressed in one buffer.
const JOINED_BYTES_MAX: usize = 12 << 10;

thread_local! {
    static JOINED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Decompresses one block into `out`, and returns its length. Returns `None` if it is malformed or
/// does not fit.
#[inline(always)]
pub(super) fn decompress(block: &[u8], dictionary: &[u8], out: &mut [u8]) -> Option<usize> {
    if !dictionary.is_empty() && dictionary.len() + out.len() <= JOINED_BYTES_MAX {
        return with_cache(&JOINED, |joined| decompress_joined(block, dictionary, out, joined));
    }
    // SAFETY: both pointers are valid for their lengths.
    unsafe {
        decompress_raw(block, (dictionary.as_ptr(), dictionary.len()), out.as_mut_ptr(), out.len())
    }
}

/// LZ4 calls `memmove` for each match in a separate dictionary, but copies inline from one that
/// directly precedes its output. That saves more than the 2 copies here cost.
#[inline(never)]
fn decompress_joined(
    block: &[u8],
    dictionary: &[u8],
    out: &mut [u8],
    buffer: &mut Vec<u8>,
) -> Option<usize> {
    buffer.resize(JOINED_BYTES_MAX, 0);
    let joined = &mut buffer[..dictionary.len() + out.len()];
    joined[..dictionary.len()].copy_from_slice(dictionary);
    let start = joined.as_mut_ptr();
    // SAFETY: the dictionary and the output are the 2 parts of `joined`.
    let bytes = unsafe {
        decompress_raw(block, (start, dictionary.len()), start.add(dictionary.len()), out.len())
    }?;
    out.copy_from_slice(&joined[dictionary.len()..]);
    Some(bytes)
}

/// # Safety
/// The dictionary must be valid for reads of its length, and `out` for writes of `out_bytes`.
#[inline(always)]
unsafe fn decompress_raw(
    block: &[u8],
    (dictionary, dictionary_bytes): (*const u8, usize),
    out: *mut u8,
    out_bytes: usize,
) -> Option<usize> {
    let length = |bytes: usize| c_int::try_from(bytes).ok();
    // SAFETY: this function stays within the lengths that it is given, for any input.
    let bytes = unsafe {
        LZ4_decompress_safe_usingDict(
            block.as_ptr().cast(),
            out.cast(),
            length(block.len())?,
            length(out_bytes)?,
            dictionary.cast(),
            length(dictionary_bytes)?,
        )
    };
    usize::try_from(bytes).ok()
}
