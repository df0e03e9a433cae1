//! Fuzzes the readers of `treering import`: JSON and CSV, in UTF-8 and UTF-16.
//!
//! ```text
//! input:  flags u8 │ export u8 │ chunk size u8 │ file
//!         `flags` indexes `FLAGS`. One past its end, the file is replaced by an entry:
//!         expiry u64 │ key, sort key and values, each after its length u16
//! ```
//!
//! Invariant: the result does not depend on the sizes of reads, and no message has control
//! characters. The entries survive an export and another import unchanged. Memory use is in
//! proportion to the input.

use crate::input::{Input, put_part};
use crate::{Target, memory};
use bytes::Bytes;
use std::io::{self, Cursor, Read};
use std::sync::LazyLock;
use treering_cli::fuzz::{ImportFlags, Imported, export, import};
use treering_client::proto::{Value, scan_response::Entry};
use treering_replication::storage::Key;
use treering_replication::version::SIBLING_COUNT_MAX;

pub(crate) const TARGET: Target = Target {
    name: "import",
    invariant: "the entries that an import reads survive an export and another import",
    run: |data| _ = accepts(data),
    seeds,
};

/// 2026-01-01T00:00:00Z.
const NOW_MS: u64 = 1_767_225_600_000;
const FLAGS: [&str; 7] = [
    "--format jsonl",
    "--format csv",
    "--format jsonl --ignore-unknown --key-column id --sort-column at --from-line 2",
    "--format csv --ignore-unknown --key-column id --value-column key --from-line 3",
    "--format csv --spaces trim --allow-scientific",
    "--format csv --spaces keep --delimiter |",
    "--format csv --delimiter tab --ignore-unknown",
];
const ENTRY: usize = FLAGS.len();
const DELIMITERS: [Option<u8>; 4] = [None, Some(b','), Some(b';'), Some(b'\t')];

static PARSED_FLAGS: LazyLock<[ImportFlags; 7]> = LazyLock::new(|| FLAGS.map(ImportFlags::new));

/// A file whose reads return at most this many bytes.
struct ShortReads(Cursor<Vec<u8>>, usize);

impl Read for ShortReads {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.1);
        self.0.read(&mut buffer[..length])
    }
}

fn read(file: &[u8], flags: usize, chunk_bytes: usize) -> Imported {
    let source = ShortReads(Cursor::new(file.to_vec()), chunk_bytes);
    import(Box::new(source), &PARSED_FLAGS[flags], NOW_MS)
}

/// Returns the export that the low 4 bits of `mode` select, and the flags that import it.
fn write(entries: &[Entry], mode: u8) -> (Vec<u8>, usize) {
    let delimiter = DELIMITERS[usize::from(mode) % DELIMITERS.len()];
    (export(entries, delimiter, mode & 4 != 0, mode & 8 != 0), delimiter.is_some().into())
}

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let (flags, mode, chunk_bytes) =
        (usize::from(input.u8()) % (ENTRY + 1), input.u8(), input.u8());
    memory::in_proportion(data.len(), || {
        let (entries, is_valid) = if flags == ENTRY {
            (take_entry(input).into_iter().collect(), true)
        } else {
            let imported = read(input.rest(), flags, usize::MAX);
            assert_eq!(read(input.rest(), flags, 1 + usize::from(chunk_bytes)), imported);
            (imported.entries, imported.error.is_none())
        };
        let (file, flags) = write(&entries, mode);
        let again = read(&file, flags, usize::MAX);
        assert_eq!((&again.entries, again.error), (&entries, None), "{}", file.escape_ascii());
        is_valid && !entries.is_empty()
    })
}

/// Returns `None` unless a keyspace could hold the entry.
fn take_entry(mut input: Input<'_>) -> Option<Entry> {
    let expires_ms = Some(input.u64()).filter(|it| *it > NOW_MS).unwrap_or(0);
    let [key, sort] = [(); 2].map(|()| Bytes::copy_from_slice(input.part()));
    Key::new(&key, &sort).ok()?;
    let mut values = Vec::new();
    while values.is_empty() || !input.is_empty() && values.len() < SIBLING_COUNT_MAX {
        let value = Bytes::copy_from_slice(input.part());
        values.push(Value { value, expires_ms, ..Value::default() });
    }
    Some(Entry { key, sort, values, ..Entry::default() })
}

fn seeds() -> Vec<Vec<u8>> {
    let mut encoded = (2 * NOW_MS).to_le_bytes().to_vec();
    for part in [&b"oak"[..], b"007", b"=a, \"b\"\r\n", b"\0\xff", " é🌲".as_bytes(), b"1.7E+12"]
    {
        put_part(&mut encoded, part);
    }
    let entries = Vec::from_iter(take_entry(Input::new(&encoded)));
    let mut files = vec![(encoded, ENTRY)];
    files.extend([0, 1, 6, 15].map(|mode| write(&entries, mode)));
    let table = "key\tvalue\tttl\r\noak\té🌲\t60\r\n";
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let units = [0xfeff].into_iter().chain(table.encode_utf16());
        files.push((units.flat_map(to_bytes).collect(), 1));
    }
    let texts = [
        (r#"{"key":"oak","sort":null,"value_base64":"AA==","ttl":60.0,"sibling":false}"#, 0),
        ("\u{feff}sep=;\rTrees\r\rKey; Value;\roak; \"a\rb\" ;\r;;\rtotal; 2;;\r", 1),
        ("skipped\n{\"id\":\"oak\",\"at\":\"1\",\"value\":\"\\u00e9\",\"x\":[{\"y\":-1}]}\n", 2),
        ("id,key,age\nelm,skipped,1\noak,acorn,2\noak,leaf,3\n", 3),
        ("key,value,expires\n oak ,1.7E+12,4102444800000\nelm,,2020-01-01T00:00:00+01:00\n", 4),
        ("key_base64|sort|value\nb2Fr| 1 |a,b\n", 5),
        (table, 6),
        ("[\n  {\"key\": 1, \"value\": [true, \"\\\"]\"]},\n  {\"key\": 2, \"value\": {}}\n]\n", 0),
    ];
    files.extend(texts.map(|(text, flags)| (text.into(), flags)));
    let seed = |(mode, (file, flags))| [vec![flags as u8, mode, mode], file].concat();
    (0..).zip(files).map(seed).collect()
}
