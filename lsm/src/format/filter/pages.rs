//! Queries a blocked filter that is not in memory, one page at a time.

use super::{FILTER_ALIGN, Filter, FilterKind, blocked};

/// Size of a page, a multiple of the filter's line size. The last page may be shorter.
const PAGE_BYTES: usize = 4 << 10;

/// The layout of a blocked filter, and a checksum of each of its pages. The file has a checksum
/// only for the whole filter.
#[derive(Debug)]
pub struct FilterPages {
    line_count: u32,
    probes: u8,
    checksums: Vec<u32>,
}

impl FilterPages {
    /// Describes a filter. Returns `None` unless it is blocked, because the probes of any other
    /// filter are spread over all of its pages.
    pub fn of(filter: &Filter) -> Option<FilterPages> {
        let FilterKind::Blocked(blocked) = &filter.kind else { return None };
        let (bits, probes) = blocked.bits_and_probes();
        let checksums = bits.chunks(PAGE_BYTES).map(crc32c::crc32c).collect();
        Some(FilterPages { line_count: (bits.len() / FILTER_ALIGN) as u32, probes, checksums })
    }

    /// Returns the number of pages.
    pub fn count(&self) -> usize {
        self.checksums.len()
    }

    /// Returns the number of the page that holds all probes for `hash`.
    pub fn page_of(&self, hash: u64) -> usize {
        self.line_offset(hash) / PAGE_BYTES
    }

    /// Returns the bytes of the filter that page `number` covers.
    pub fn range(&self, number: usize) -> std::ops::Range<usize> {
        number * PAGE_BYTES
            ..(self.line_count as usize * FILTER_ALIGN).min((number + 1) * PAGE_BYTES)
    }

    /// Returns true if `page` matches the checksum of page `number`.
    pub fn is_intact(&self, number: usize, page: &[u8]) -> bool {
        crc32c::crc32c(page) == self.checksums[number]
    }

    /// Returns false only if the table has no key with this hash. `page` is the one that
    /// [`page_of`](Self::page_of) selects.
    pub fn may_contain(&self, hash: u64, page: &[u8]) -> bool {
        let line = page.get(self.line_offset(hash) % PAGE_BYTES..).and_then(<[u8]>::first_chunk);
        line.is_none_or(|line| blocked::probe_scalar(line, hash as u32, self.probes))
    }

    /// Returns the heap memory held.
    pub fn heap_bytes(&self) -> usize {
        size_of_val(&*self.checksums)
    }

    fn line_offset(&self, hash: u64) -> usize {
        blocked::line_of(hash, self.line_count) * FILTER_ALIGN
    }
}
