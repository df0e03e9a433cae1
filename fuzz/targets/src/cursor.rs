//! Fuzzes the cursors of scans and range deletes, together with the selection that they continue.
//!
//! ```text
//! input:  mode u8 │ log2 of the tablet count u8 │ index u32 │ count u32
//!         │ partition key, lower bound, upper bound and prefix, each after its length u16
//!         │ cursor
//!         mode bit 0 fixes the cursor's scan hash and checksum, bit 1 reverses the scan,
//!         bit 2 selects the tablet `index`, and bit 3 the segment `index` of `count`
//! ```
//!
//! Invariant: a cursor is rejected, or continues the scan within its selection. The scan then ends,
//! and each cursor that it returns is accepted and resumes where the scan continues. Memory use is
//! in proportion to the input.

use crate::input::{Input, put_part};
use crate::{Target, memory, nodes};
use bytes::Bytes;
use treering_replication::base::token::Tablets;
use treering_replication::bulk::{Scan, ScanOptions, Segment, Selection};
use treering_replication::request::{Page, ReadTarget};
use treering_replication::storage::Span;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) const TARGET: Target = Target {
    name: "cursor",
    invariant: "a cursor is rejected, or continues its scan within the selection",
    run: |data| _ = accepts(data),
    seeds,
};

const FIXES_CURSOR: u8 = 1;
const IS_REVERSE: u8 = 2;
const HAS_TABLET: u8 = 4;
const HAS_SEGMENT: u8 = 8;
/// The length of a cursor's version and scan hash.
const HEADER_BYTES: usize = 9;
const TABLET_BITS_MAX: u8 = 4;

/// A scan without its cursor.
struct Request {
    mode: u8,
    tablets: Tablets,
    selection: Selection,
}

impl Request {
    fn take(input: &mut Input<'_>) -> Request {
        let (mode, tablet_bits) = (input.u8(), input.u8() % (TABLET_BITS_MAX + 1));
        let (index, count, mut selection) = (input.u32(), input.u32(), Selection::default());
        selection.tablet = (mode & HAS_TABLET != 0).then_some(index);
        selection.segment = (mode & HAS_SEGMENT != 0).then_some(Segment { index, count });
        [selection.partition, selection.sort_from, selection.sort_to, selection.sort_prefix] =
            [(); 4].map(|()| Bytes::copy_from_slice(input.part()));
        Request { mode, tablets: Tablets::new(1 << tablet_bits).expect("a power of 2"), selection }
    }

    fn resume(&self, cursor: &[u8]) -> Option<Scan> {
        let mut options = ScanOptions::default();
        options.is_reverse = self.mode & IS_REVERSE != 0;
        options.cursor = Bytes::copy_from_slice(cursor);
        Scan::new(1, self.tablets, &self.selection, options).ok()
    }
}

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let request = Request::take(&mut input);
    memory::in_proportion(data.len(), || check(&request, input.rest().to_vec()).is_some())
}

fn check(request: &Request, mut cursor: Vec<u8>) -> Option<()> {
    let whole = request.resume(&[])?;
    if let Some((body, checksum)) = cursor.split_last_chunk_mut()
        && body.len() >= HEADER_BYTES
        && request.mode & FIXES_CURSOR != 0
    {
        body[1..HEADER_BYTES].copy_from_slice(&whole.empty_page().cursor[1..HEADER_BYTES]);
        *checksum = (xxh3_64(body) as u32).to_le_bytes();
    }
    let (pages, all_pages) = (read_pages(request.resume(&cursor)?), read_pages(whole));
    for (index, (span, cursor)) in pages.iter().enumerate() {
        let is_selected = all_pages.iter().any(|(selected, _)| {
            let ends_within = |limit| span.end.as_ref().is_some_and(|end| end <= limit);
            selected.start <= span.start && selected.end.as_ref().is_none_or(ends_within)
        });
        assert!(is_selected, "{span:?} is outside of {all_pages:?}");
        let mut resumed = request.resume(cursor).expect("a scan accepts its own cursors");
        let expected = pages.get(index + 1).map(|(span, _)| span.clone());
        assert_eq!(next_span(&mut resumed), expected);
    }
    Some(())
}

fn next_span(scan: &mut Scan) -> Option<Span> {
    match scan.next_target(1)? {
        (_, ReadTarget::Span { span, .. }) => Some(span),
        (_, target) => panic!("a scan reads {target:?}"),
    }
}

/// Runs `scan` on an empty keyspace, where it reads one page per tablet. Returns the span of each
/// page and the cursor after it.
fn read_pages(mut scan: Scan) -> Vec<(Span, Bytes)> {
    let mut pages = Vec::new();
    while let Some(span) = next_span(&mut scan) {
        pages.push((span, scan.consume(Page::default()).cursor));
        assert!(pages.len() <= 1 << TABLET_BITS_MAX, "the scan does not end");
    }
    assert!(scan.is_done());
    pages
}

fn seeds() -> Vec<Vec<u8>> {
    let selections = [
        (0, ["", "", "", ""]),
        (HAS_TABLET, ["", "", "", ""]),
        (HAS_SEGMENT, ["", "", "", ""]),
        (0, ["tree", "elm", "yew", ""]),
        (0, ["tree", "", "", "o"]),
    ];
    let mut seeds = Vec::new();
    for (mode, parts) in selections {
        for mode in [mode, mode | IS_REVERSE] {
            let mut seed = vec![mode | FIXES_CURSOR, 3, 1, 0, 0, 0, 3, 0, 0, 0];
            parts.iter().for_each(|part| put_part(&mut seed, part.as_bytes()));
            let request = Request::take(&mut Input::new(&seed));
            let mut scan = request.resume(&[]).expect("the selection is valid");
            let mut page = Page::default();
            page.next = (!parts[0].is_empty()).then(|| nodes::key("oak").stored().clone());
            next_span(&mut scan);
            seed.extend(scan.consume(page).cursor);
            seeds.push(seed);
        }
    }
    seeds
}
