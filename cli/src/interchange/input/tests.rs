//! Tests the readers on small inputs, and against the encoder of exports.

use super::lines::ROW_BYTES_MAX;
use super::*;
use crate::base::text::is_unprintable;
use crate::interchange::encode::Encoder;
use crate::interchange::escape::Escaping;
use Format::{Csv, Jsonl};
use clap::Parser;
use std::cell::RefCell;
use std::io::Cursor;
use treering_client::proto as v1;

/// 2026-01-01T00:00:00Z.
const NOW_MS: u64 = 1_767_225_600_000;

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    options: InputOptions,
}

/// The result of reading an input to its end or first error.
struct Reading {
    entries: Vec<Entry>,
    notices: String,
    error: Option<String>,
}

impl Reading {
    /// Returns the entries as `KEY/SORT=VALUE|SIBLING`, separated by spaces.
    fn text(&self) -> String {
        let format = |entry: &Entry| {
            let values: Vec<_> = entry.values.iter().map(|value| value.bytes.clone()).collect();
            let values = values.join(&b'|');
            format!("{}/{}={}", escape(&entry.key), escape(&entry.sort), escape(&values))
        };
        self.entries.iter().map(format).collect::<Vec<_>>().join(" ")
    }
}

fn read_from(format: Format, flags: &str, source: impl Read + 'static) -> Reading {
    let options = Arguments::parse_from(["import"].into_iter().chain(flags.split_whitespace()));
    let (notices, mut entries) = (RefCell::new(Vec::new()), Vec::new());
    let notify = |notice: &str| notices.borrow_mut().push(notice.to_owned());
    let result = Entries::open(Box::new(source), format, options.options, &notify);
    let result = result.and_then(|mut input| {
        while let Some(entry) = input.next(NOW_MS)? {
            entries.push(entry);
        }
        notices.borrow_mut().extend(input.tallies().describe());
        Ok(())
    });
    let error = result.err().map(|error| format!("{}: {}", error.line, error.message));
    Reading { entries, notices: notices.take().join("\n"), error }
}

fn read(format: Format, flags: &str, input: impl AsRef<[u8]>) -> Reading {
    read_from(format, flags, Cursor::new(input.as_ref().to_vec()))
}

#[track_caller]
fn assert_reads(format: Format, flags: &str, input: impl AsRef<[u8]>, text: &str, notice: &str) {
    let (reading, input) = (read(format, flags, &input), escape(&input));
    assert_eq!((reading.text().as_str(), reading.error.as_deref()), (text, None), "{input}");
    assert!(reading.notices.contains(notice), "{input}: {}", reading.notices);
    assert_eq!(reading.notices.is_empty(), notice.is_empty(), "{input}: {}", reading.notices);
}

#[track_caller]
fn assert_fails(format: Format, flags: &str, input: impl AsRef<[u8]>, start: &str) {
    let error = read(format, flags, &input).error.unwrap_or_default();
    assert!(error.starts_with(start), "{}: {error}", escape(&input));
}

fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(to_bytes).collect()
}

#[test]
fn csv_is_read_as_people_save_it() {
    let expected = "oak/=a, b yew/=é🌲";
    for (input, notice) in [
        ("key,value\noak,\"a, b\"\nyew,é🌲", ""),
        ("key,value\r\noak,\"a, b\"\ryew,é🌲\n", ""),
        ("\u{feff}\"key\",\"value\"\r\n\"oak\",\"a, b\"\r\n\"yew\",\"é🌲\"\r\n", "UTF-8"),
        ("Value ;KEY\u{a0}\ra, b;oak\ré🌲;yew\r", "delimiter `;`"),
        ("key\tvalue\noak\ta, b\nyew\té🌲\n", r"delimiter `\t`"),
        ("sep=|\nkey|value\noak|a, b\nyew|é🌲\n", "line 1 sets"),
        ("5\" trees,\n,\n\nkey,value\noak,\"a, b\"\nyew,é🌲\n", "skipped line 1 above"),
        ("key,value\n\noak,\"a, b\"\n,\n  \nyew,é🌲\n,,,\n", "4 rows (first on line 2) skipped"),
        (",key,value,,\n,oak,\"a, b\",,\n,yew,é🌲\n", ""),
        ("key,value\noak,\"a, b\"\nyew,é🌲,,\n", "(first on line 3) with empty cells"),
        ("key, value\noak, \"a, b\" \n yew , é🌲\n", "cells are trimmed"),
    ] {
        assert_reads(Csv, "", input, expected, notice);
    }
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let input = utf16("key\tvalue\r\noak\ta, b\r\nyew\té🌲\r\n", to_bytes);
        assert_reads(Csv, "", input, expected, "UTF-16");
    }
    let flags = "--key-column ID --value-column key --delimiter | --ignore-unknown";
    assert_reads(Csv, flags, "id|key|age\noak|a, b|1\nyew|é🌲|2", expected, "column 3, `age`");
}

#[test]
fn foreign_csv_cells_are_literal() {
    let input = "key,value\n'a,'=1\nb,base64:AA==\nc,5\" nail\nd,\"x\r\n\"\"y\"\n\u{feff}e,\n";
    let expected = "'a/='=1 b/=base64:AA== c/=5\" nail d/=x\\r\\n\"y \u{feff}e/=";
    assert_reads(Csv, "", input, expected, "");
    assert_reads(Csv, "", "key,value\na, 1 \n", "a/= 1 ", "spaces around a cell");
    assert_reads(Csv, "", "key,value\n7.0,a\n", "7.0/=a", "differs from the key 7");
    assert_reads(Csv, "", "key,value\nTotal,3\n", "Total/=3", "treated as data");
    assert_reads(Csv, "--spaces trim", "key,value\na, 1 \n", "a/=1", "");
    assert_reads(Csv, "--spaces keep", "key, value\na, 1\n", "a/= 1", "");
    assert_reads(Csv, "--allow-scientific", "key,value\na,1.7E+12\n", "a/=1.7E+12", "");
}

#[test]
fn doubtful_csv_is_refused_with_its_line() {
    for (input, error) in [
        ("", "1: expected a header"),
        ("oak,1\n", "1: expected a header"),
        ("key,value,;key;value\n", "1: the delimiter"),
        ("Trees\nkey,value,age\n", "2: unknown column `age`"),
        ("key,value,Key\n", "1: the column `Key` appears twice"),
        ("key,value\ra,\"1\r2\"\rb\r", "4: the row `b` has 1 cell"),
        ("key,value,ttl\na,1,234,\n", "2: the row `a,1,234,` has 4 cells"),
        ("key,value\na,1,5\n", "2: the row `a,1,5` has 3 cells"),
        ("key,value,ttl\na,1,\nb,1,5,\n", "3: the row `b,1,5,` has 4 cells"),
        ("key,value,\na,1,5\n", "2: `5` is in column 3"),
        ("key,value\na,\"1\nb,2\n", "2: the quote that starts `\"1\\nb,2"),
        ("key,value\na,\"1\nb,\"2\"\n", "2: the cell `\"1\\nb,\"2\"` has text after"),
        ("key,value\na,1\n\u{feff}Key,Value\n", "3: `Key,Value` repeats the header"),
        ("key,value\n,1\n", "2: the key is empty"),
        ("key;value\n1,23457E+15;a\n", "2: key `1,23457E+15` looks like"),
        ("key,value,expires\na,1,1.7E+12\n", "2: expires `1.7E+12` is a number"),
        ("key,value,expires\na,1,1900000000\n", "2: expires `1900000000` is out of range"),
        ("key,value,expires\na,1,2030-01-02 03:04:05\n", "2: expires `2030-01-02 03:04:05` is not"),
        ("key,value,expires\na,1,30-01-02T03:04:05Z\n", "2: expires `30-01-02T03:04:05Z` is not"),
        ("key,value,ttl\na,1,1.000\n", "2: ttl `1.000` is not"),
        ("key,value,ttl\na,1,0\n", "2: ttl `0` is not"),
        ("key,value,escaped\na,base64:?,yes\n", "2: value `base64:?` is not Base64"),
        ("key,value,sibling\na,1,\nb,2,yes\n", "3: the row is marked as a sibling"),
        ("PK\x03\x04", "1: the input is a workbook"),
        ("k\0e\0y\0", "1: the input is binary"),
    ] {
        assert_fails(Csv, "", input, error);
    }
    assert_fails(Csv, "", b"key,value\na,caf\xe9\n", r"2: `caf\xe9` is not UTF-8");
    assert_fails(Csv, "--delimiter ,", "sep=;\nkey;value\n", "1: `sep=;` contradicts");
    assert_fails(Csv, "--sort-column day", "key,value\na,1\n", "2: the row has no `day`");
    for tail in [&[0x00, 0xdc][..], &[0x00, 0xd8, b'a', 0], b"a"] {
        let input = [&utf16("key,value\na,1\nb,", u16::to_le_bytes), tail].concat();
        assert_fails(Csv, "", input, "3: cannot read the input");
    }
}

#[test]
fn json_lines_accept_only_unambiguous_objects() {
    let input = "\u{feff}{\" Key\":\"a\",\"value\":\"\\u00e9\",\"sort\":null,\"ttl\":null}\r\n \r\
        {\"value_base64\":\"/w==\",\"sort\":\"s\",\"key\":\"b\"}";
    assert_reads(Jsonl, "", input, r"a/=é b/s=\xff", "(first on line 2) skipped as blank");
    let input = r#"{"id":"a","value":"1","tags":[{}]}"#;
    assert_reads(Jsonl, "--key-column id --ignore-unknown", input, "a/=1", "member `tags`");
    for (input, error) in [
        (r#"{"key":1.0,"value":""}"#, "2: `key` must be a string or an integer, but is `1.0`;"),
        (r#"{"key":"a","value_base64":1234}"#, "2: `value_base64` must be a string, but is `1234`"),
        (r#"{"key":"a","value":null}"#, "2: `value` must be a string, but is null"),
        (r#"{"key":"a"}"#, "2: the row has no `value`"),
        (r#"{"key":"a","value":"","KEY":"b"}"#, "2: the member `KEY` appears twice"),
        (r#"{"key":"a","value":"","tll":1}"#, "2: unknown member `tll`"),
        (r#"{"key":"a","value":"b","value_base64":"AA=="}"#, "2: value_base64 `AA==` conflicts"),
        (r#"{"key":"a","value":"","expires":1.9e12}"#, "2: expires `1900000000000.0` is not"),
        (r#"{"key":"a","value":"","ttl":1,"expires":1900000000000}"#, "2: the row has both"),
        (r#"{"key":"a","value":""},"#, r#"2: `{"key":"a","value":""},` is not valid JSON"#),
        (r#"{"key":"\ud800"}"#, r#"2: `{"key":"\\ud800"}` is not valid JSON"#),
        ("key,value", "2: `key,value` is not a JSON object; remove the line, or pass --format"),
    ] {
        assert_fails(Jsonl, "", format!("\n{input}\n"), error);
    }
}

#[test]
fn elements_of_a_json_array_are_rows() {
    let input = " \n[\r\n {\"key\": \"a\", \"value\": {\"x\": [1, \"], \\\" \\\\\"]}},\n\
        {\"key\":2,\n\"value\":\"\"}\n]\n";
    assert_reads(Jsonl, "", input, r#"a/={"x":[1,"], \\" \\\\"]} 2/="#, "detected a JSON array");
    assert_reads(Jsonl, "--from-line 2", input, "2/=", "1 row (first on line 1) skipped");
    assert_reads(Jsonl, "", utf16("[ ]", u16::to_be_bytes), "", "detected a JSON array");
    assert_reads(Jsonl, "--key-column id", r#"[{"id": 7}]"#, r#"7/={"id":7}"#, "detected a table");
    for (rest, error) in [
        ("{\"key\":\"b\",\"value\":1}", "ends before its closing"),
        ("]", "a comma without an element"),
        ("}]", "closes no object"),
        ("{\"key\":\"b\nc\"}]", "a line break within a string"),
        ("{\"key\":\"b\",\"value\":1 2}]", "is not valid JSON"),
        ("[1]]", "each row must be an object"),
    ] {
        let reading = read(Jsonl, "", format!("[{{\"key\":\"a\",\"value\":1}},{rest}"));
        let (text, found) = (reading.text(), reading.error.unwrap());
        assert!(text == "a/=1" && found.starts_with("2: ") && found.contains(error), "{found}");
    }
    assert_fails(Jsonl, "", "[]\n[]", "1: cannot read the input: the JSON array is followed by");
}

#[test]
fn column_of_another_program_that_is_taken_as_a_setting_is_reported() {
    let (flags, input) = ("--key-column name", "name,ttl,value\nwww,2,192.0.2.1\n");
    assert_reads(Csv, flags, input, "www/=192.0.2.1", "`ttl` is taken as the seconds after which");
    let object = r#"www/={"name":"www","ttl":"2","value":"192.0.2.1"}"#;
    assert_reads(Csv, "--key-column name --table", input, object, "");
    assert_reads(Csv, "--value-column v", "key,sort,v\na,1,2\n", "a/1=2", "instead of --value-col");
    assert_reads(Csv, "--key-column k --sort-column sort", "k,sort,value\na,1,2\n", "a/1=2", "");
    let row = |name| format!("{{\"name\":\"{name}\",\"value\":1,\"sort\":1}}\n");
    let input = format!("{{\"name\":\"a\",\"value\":1}}\n{}{}", row("b"), row("c"));
    assert_eq!(read(Jsonl, flags, input).notices.matches("`sort` is taken as the sort").count(), 1);
}

#[test]
fn expiry_times_are_parsed_and_expired_rows_are_counted() {
    let input = "key,value,ttl,expires\na,,60,\nb,,60.0,\nc,,,2030-01-01T00:00:00.001Z\n\
        d,,,2030-01-01 05:30:00+0530\ne,,,1893456000000\nf,,,2025-12-31T23:59:59Z\n";
    let reading = read(Csv, "", input);
    let values = reading.entries.iter().map(|entry| &entry.values[0]);
    let times: Vec<_> = values.map(|value| (value.ttl_ms, value.expires_ms)).collect();
    let time_ms = 1_893_456_000_000;
    assert_eq!(times, [(60_000, 0), (60_000, 0), (0, time_ms + 1), (0, time_ms), (0, time_ms)]);
    assert_eq!(reading.notices, "1 row (first on line 7) skipped as expired");
}

#[test]
fn import_can_continue_at_the_line_of_any_error() {
    let input = "key,value,sibling\na,1,\na,\"2\n\",yes\na,3,maybe\na,4,yes\nb,5,\nb,6,\n";
    let reading = read(Csv, "", input);
    assert_eq!(reading.text(), r"a/=1|2\n");
    assert!(reading.error.unwrap().starts_with("5: sibling `maybe`"));
    assert_reads(Csv, "--from-line 6", input, "a/=4 b/=5 b/=6", "(first on line 8) with the key");
    let entries = read(Csv, "--from-line 6", input).entries;
    assert!(entries[0].is_continued && !entries[1].is_continued);
    assert_fails(Csv, "--from-line 4", input, "3: --from-line 4 is inside the row");
    assert_fails(Csv, "--from-line 600", "key,value\na,1\n", "2: the input ends here");
}

#[test]
fn input_beyond_a_limit_is_refused() {
    let endless = Cursor::new("key,value\na,\"\n").chain(std::io::repeat(b'x'));
    let error = read_from(Csv, "", endless).error.unwrap();
    assert!(error.starts_with("2: ") && error.contains(&format!("{} MiB", ROW_BYTES_MAX >> 20)));
    let endless = Cursor::new("[{},[\"").chain(std::io::repeat(b'x'));
    assert!(read_from(Jsonl, "--from-line 2", endless).error.unwrap().starts_with("2: the row"));
    let long_key = "k".repeat(crate::base::limits::KEY_BYTES_MAX);
    assert_fails(Csv, "", format!("key,sort,value\n{long_key},s,\n"), "2: the key `kkk");
    assert_fails(Csv, "", format!("key,value\n{}", ",".repeat(20_000)), "2: the row has more than");
    let siblings = format!("key,value,sibling\na,,\n{}", "a,,yes\n".repeat(SIBLING_COUNT_MAX));
    assert_fails(Csv, "", siblings, "102: the key `a` exceeds");
}

#[test]
fn exports_are_read_back_exactly() {
    let texts = "oak|=1+1|+1|-1|@x|\t=1|\r=1|'|'=1|''|base64:AA==|007|1.7E+12| |a |\"|a,b|a;=1;|\
        a\n=1\n|a\r\nb|\n|\u{feff}|\x1b[2J|\u{202e}|\0|é🌲|key|sep=;|＝1";
    let mut samples: Vec<Bytes> = texts.split('|').map(Bytes::from).collect();
    samples.extend([Bytes::from_static(b"\xfb\xff"), Bytes::new()]);
    let mut exported = Vec::new();
    for key in samples.iter().filter(|key| !key.is_empty()) {
        for (sample, expires_ms) in samples.iter().zip([0, NOW_MS + 1, u64::MAX].iter().cycle()) {
            let values = [(sample, *expires_ms), (key, 0)].map(|(value, expires_ms)| v1::Value {
                value: value.clone(),
                expires_ms,
                ..v1::Value::default()
            });
            let (key, sort, values) = (key.clone(), sample.clone(), values.to_vec());
            exported.push(v1::scan_response::Entry { key, sort, values, context: Bytes::new() });
        }
    }
    let csv = |delimiter, is_for_spreadsheet, is_for_terminal| {
        let escaping = Escaping { is_for_spreadsheet, is_for_terminal };
        (Csv, Encoder::Csv { delimiter, escaping }, is_for_spreadsheet, is_for_terminal)
    };
    let jsonl = (Jsonl, Encoder::Jsonl, false, true);
    let encoders = [jsonl, csv(b',', true, false), csv(b'\t', false, false), csv(b';', true, true)];
    for (format, encoder, is_for_spreadsheet, is_for_terminal) in encoders {
        let mut file = Vec::new();
        encoder.put_header(&mut file);
        exported.iter().for_each(|entry| encoder.put_entry(entry, &mut file));
        let reading = read(format, "", &file);
        assert_eq!((reading.error, reading.entries.len()), (None, exported.len()), "{encoder:?}");
        for (read, written) in reading.entries.iter().zip(&exported) {
            assert_eq!((&read.key, &read.sort), (&written.key, &written.sort), "{encoder:?}");
            let values = read.values.iter().rev().map(|value| (&value.bytes, value.expires_ms));
            assert!(values.eq(written.values.iter().map(|value| (&value.value, value.expires_ms))));
        }
        let text = std::str::from_utf8(&file).unwrap();
        assert!(text.contains("é🌲"));
        assert!(!is_for_terminal || !text.contains(|c| is_unprintable(c) && c != '\n'));
        for delimiter in [b',', b';'].into_iter().filter(|_| is_for_spreadsheet) {
            let mut builder = ::csv::ReaderBuilder::new();
            for record in builder.delimiter(delimiter).flexible(true).from_reader(&*file).records()
            {
                let record = record.unwrap();
                let is_formula = |cell: &str| cell.trim_start().starts_with(['=', '+', '-', '@']);
                assert!(!record.iter().any(is_formula), "{record:?}");
            }
        }
    }
}
