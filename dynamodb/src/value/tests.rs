use super::*;
use crate::base::codec;
use crate::base::error::ErrorKind;
use crate::base::input::Json;
use bigdecimal::BigDecimal;
use bytes::Bytes;
use treering_random::Random;

fn number(text: &str) -> Number {
    Number::parse(text).unwrap()
}

fn ordered(number: &Number) -> Vec<u8> {
    let mut bytes = Vec::new();
    number.put_ordered(&mut bytes);
    bytes
}

#[test]
fn numbers_are_normalized_measured_and_floored() {
    for (text, plain, size, floor) in [
        ("-0.0e7", "0", 1, Some(0)),
        ("+0012.", "12", 2, Some(12)),
        ("1.20", "1.2", 3, Some(1)),
        ("1.2E+2", "120", 3, Some(120)),
        ("-.05", "-0.05", 3, None),
        ("123e-5", "0.00123", 3, Some(0)),
        ("18446744073709551615.9", "18446744073709551615.9", 12, Some(u64::MAX)),
        ("18446744073709551616", "18446744073709551616", 11, None),
    ] {
        let parsed = number(text);
        assert_eq!(
            (&*parsed.to_string(), parsed.size(), parsed.to_u64_floor()),
            (plain, size, floor)
        );
    }
}

#[test]
fn invalid_numbers_are_refused_with_short_errors() {
    for (texts, error) in [
        (&["", ".", "-", "e1", "1e", "1e+-1", "--1", " 1", "1.2.3", "NaN", "1_0"][..], "numeric"),
        (&[&"é".repeat(9000)], "numeric"),
        (&["1e126", "-10e125", "1e99999999999999999999", &"1".repeat(9000)], "overflow"),
        (&["0.9e-130", "1e-99999999999999999999"], "underflow"),
        (&[&"1".repeat(39)], "38 significant"),
    ] {
        for text in texts {
            let message = Number::parse(text).unwrap_err().message;
            assert!(message.contains(error) && message.len() < 2000, "{text}: {message}");
        }
    }
}

#[test]
fn numbers_and_their_keys_agree_with_big_decimals() {
    let mut random = Random::new(1);
    let mut generate = || {
        let count = *random.pick(&[0, 1, 2, 3, 36, 37]);
        let digits: String = (0..count).map(|_| random.pick(&['0', '1', '9'])).collect();
        let first = random.pick(&["1", "9", "-1", "-9"]);
        let exponent = random.pick(&[-130, -2, -1, 0, 0, 1, 37, 125]);
        let text =
            if random.one_in(20) { "0".into() } else { format!("{first}.{digits}e{exponent}") };
        (number(&text), text.parse::<BigDecimal>().unwrap())
    };
    for _ in 0..3000 {
        let ((left, big_left), (right, big_right)) = (generate(), generate());
        assert_eq!(left.to_string().parse::<BigDecimal>().unwrap(), big_left);
        assert_eq!(left.cmp(&right), big_left.cmp(&big_right));
        assert_eq!(ordered(&left).cmp(&ordered(&right)), left.cmp(&right));
        assert_eq!(ordered(&left).starts_with(&ordered(&right)), left == right);
        let exact = |it: BigDecimal| Number::parse(&it.to_string()).ok();
        assert_eq!(left.plus(&right).ok(), exact(&big_left + &big_right));
        assert_eq!(left.minus(&right).ok(), exact(big_left - big_right));
    }
}

#[test]
fn stored_formats_are_stable() {
    assert_eq!(ordered(&number("12.3")), [3, 131, 0x13, 0x31, 0]);
    assert_eq!(ordered(&number("-1")), [1, !130, !0x11, 0xff]);
    assert_eq!(ordered(&number("0")), [2]);
    let item = Item::parse(Json(r#"{"a": {"S": "xy"}}"#)).unwrap();
    assert_eq!(StoredItem::new(&item).bytes(), "\x01\x03\0\0\0{\"a\":{\"S\":\"xy\"}}");
}

#[test]
fn every_type_is_canonical_and_counts_exactly_against_the_limit() {
    for (json, canonical, size) in [
        (r#"{"S": "\u00e9\/", "N": null, "X": [1]}"#, r#"{"S":"é/"}"#, 3),
        (r#"{"SS": ["\\", "\"", "\u001F", ""]}"#, r#"{"SS":["","\u001f","\"","\\"]}"#, 3),
        (r#"{"NS": ["1e1", "9", "-1"]}"#, r#"{"NS":["-1","9","10"]}"#, 7),
        (r#"{"B": ""}"#, r#"{"B":""}"#, 0),
        (r#"{"BS": ["/w==", "AAA=", "AAAA"]}"#, r#"{"BS":["AAA=","AAAA","/w=="]}"#, 6),
        (
            r#"{"L": [{"NULL": true}, {"BOOL": "no"}]}"#,
            r#"{"L":[{"NULL":true},{"BOOL":false}]}"#,
            7,
        ),
        (r#"{"M": {"b": {"L": []}, "a": {"M": {}}}}"#, r#"{"M":{"a":{"M":{}},"b":{"L":[]}}}"#, 13),
    ] {
        let item = Item::parse(Json(&format!(r#"{{"v":{json}}}"#))).unwrap();
        let stored = StoredItem::new(&item);
        assert_eq!(str::from_utf8(stored.json()).unwrap(), format!(r#"{{"v":{canonical}}}"#));
        assert_eq!((stored.size(), &stored.decode().unwrap()), (1 + size, &item));
        for excess in [0, 1] {
            let padding = "x".repeat(ITEM_BYTES_MAX - 2 - size + excess);
            let padded = format!(r#"{{"p":{{"S":"{padding}"}},"v":{json}}}"#);
            assert_eq!(
                Item::parse_bounded(Json(&padded)).unwrap().is_some(),
                excess == 0,
                "{json}"
            );
        }
    }
}

#[test]
fn invalid_values_are_refused() {
    let long_name = format!(r#"{{"M":{{"{}":{{"S":""}}}}}}"#, "n".repeat(65536));
    for (json, error) in [
        ("{}", "is empty"),
        (r#"{"L":[null]}"#, "is empty"),
        (r#"{"S":"","N":"1"}"#, "more than one"),
        (r#"{"NULL":false}"#, "value of true"),
        (r#"{"SS":[]}"#, "string set  may not"),
        (r#"{"SS":["b","a","b"]}"#, "[b, a, b] contains duplicates."),
        (r#"{"SS":["","","never read"]}"#, "[, ] contains duplicates."),
        (r#"{"NS":["1","1.0"]}"#, "collection contains duplicates"),
        (r#"{"BS":["AA==","AA=="]}"#, "[AA==, AA==]of type BS"),
        (r#"{"M":{"":{"S":""}}}"#, "Empty attribute name"),
        (&long_name, "65536"),
    ] {
        let found = Value::parse(Json(json)).unwrap_err();
        assert!(found.kind == ErrorKind::Validation && found.message.contains(error), "{found:?}");
    }
    for json in ["[]", r#"{"N":1}"#, r#"{"B":"="}"#, r#"{"BOOL":1}"#, r#"{"L":{}}"#, r#"{"M":"x"}"#]
    {
        assert_eq!(Value::parse(Json(json)).unwrap_err().kind, ErrorKind::Serialization, "{json}");
    }
    assert!(Value::set(vec![Value::S("1".into()), Value::N(1.into())]).is_err());
}

#[test]
fn reading_stops_at_the_limits() {
    let unfinished = format!(r#"{{"L":[{}"#, r#"{"L":[]},"#.repeat(ITEM_BYTES_MAX / 4));
    assert_eq!(Value::parse_bounded(Json(&unfinished)), Ok(None));
    let nested = |count| {
        Value::parse(Json(&(r#"{"L":["#.repeat(count) + r#"{"S":""}"# + &"]}".repeat(count))))
    };
    let deepest = nested(DEPTH_MAX - 1).unwrap();
    assert_eq!(deepest.check_depth(0), Ok(()));
    assert_eq!(nested(DEPTH_MAX), Err(deepest.check_depth(1).unwrap_err()));
    assert_eq!(nested(100_000), nested(DEPTH_MAX));
}

#[test]
fn the_last_of_repeated_attributes_wins() {
    let item = Item::parse(Json(r#"{"a":{"S":""},"a":{"NULL":true}}"#)).unwrap();
    assert_eq!(Vec::from_iter(item.iter()), [("a", &Value::Null)]);
}

#[test]
fn partial_decoding_selects_only_at_the_top_level() {
    let item = Item::parse(Json(r#"{"a":{"S":""},"b":{"M":{"a":{"S":""}}}}"#)).unwrap();
    assert_eq!(
        StoredItem::new(&item).decode_only(|it| it == "b"),
        Ok(item.filtered(|it| it == "b"))
    );
}

#[test]
fn corrupt_stored_items_are_errors() {
    for bytes in ["", "\x01\0", "\x02\0\0\0\0{}", "\x01\0\0\0\0{x}"] {
        let stored = codec::decode::<StoredItem>(&codec::encode(&Bytes::from(bytes)));
        assert_eq!(stored.and_then(|it| it.decode()).unwrap_err().kind, ErrorKind::Internal);
    }
}

#[test]
fn written_items_are_limited_in_size_and_in_json() {
    let fits = |element: Value, count| {
        StoredItem::checked(&Item::from_iter([("a".into(), Value::L(vec![element; count]))]))
            .is_ok()
    };
    assert!(fits(Value::S(String::new()), ITEM_BYTES_MAX - 4));
    assert!(!fits(Value::S(String::new()), ITEM_BYTES_MAX - 3));
    assert!(!fits(Value::N(number("1e125")), 32_000));
}

#[test]
fn special_characters_are_escaped_at_every_position() {
    for (position, special) in (0..70).flat_map(|it| ['"', '\\', '\x1f'].map(|c| (it, c))) {
        let (mut text, mut json) = ("a".repeat(69), Vec::new());
        text.insert(position, special);
        Value::S(text.clone()).write_json(&mut json);
        assert_eq!(json, serde_json::json!({"S": text}).to_string().as_bytes());
    }
}
