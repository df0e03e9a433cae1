//! Keys, and the protection that they give.

use super::{LONG_MS, assert_fails};
use crate::ErrorKind::{Corrupt, Invalid};
use crate::format::envelope::{open, seal};
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::run;
use crate::testing::model::cluster::{Cluster, QUORUM, RAFT, settings};
use crate::testing::model::keyspace::put;
use crate::{Key, control};
use bytes::Bytes;

const KEY: Key = Key::new([7; 32]);

#[test]
fn wrong_missing_and_unexpected_keys_are_named() {
    for (written, read, text) in [
        (Some(KEY), Some(Key::new([8; 32])), "is encrypted with a different key"),
        (Some(KEY), None, "pass its key file with --archive-key"),
        (None, Some(KEY), "is not encrypted"),
    ] {
        run(0, async {
            let cluster = Cluster::archived(Bucket::with_key(written), settings(LONG_MS)).await;
            control::stop(&cluster.node, true).await.unwrap();
            cluster.bucket.lock().contents.key = read;
            assert_fails(cluster.snapshot().open().await, Invalid, text);
            assert_fails(control::start(&cluster.node, settings(LONG_MS)).await, Invalid, text);
        });
    }
}

#[test]
fn only_an_archive_without_a_key_has_plaintext() {
    for (key, is_plain) in [(None, true), (Some(KEY), false)] {
        run(0, async {
            let mut cluster = Cluster::archived(Bucket::with_key(key), settings(LONG_MS)).await;
            assert_eq!(cluster.snapshot().open().await.unwrap().is_encrypted(), !is_plain);
            for (id, entry) in [(RAFT, put(1, 256)), (QUORUM, put(1, 256))] {
                cluster.write(id, [entry.clone()]);
                cluster.catch_up().await;
                let stored = Vec::from_iter(cluster.snapshot().files.into_values()).concat();
                let has = |text: &[u8]| stored.windows(text.len()).any(|it| it == text);
                let zstd_magic = zstd::zstd_safe::MAGICNUMBER.to_le_bytes();
                assert_eq!([has(&entry.values[0].value), has(&zstd_magic)], [is_plain; 2]);
            }
        });
    }
}

#[test]
fn changed_or_swapped_file_fails_even_with_a_matching_checksum() {
    let forge = |name: &str, body: &[u8]| {
        let checksum = crc32c::crc32c(&[name.as_bytes(), body].concat()).to_le_bytes();
        open(name, name, Some(&KEY), Bytes::from([body, &checksum].concat()))
    };
    let sealed = seal("a", Some(&KEY), b"text").unwrap();
    assert_ne!(sealed, seal("a", Some(&KEY), b"text").unwrap());
    let body = &sealed[..sealed.len() - 4];
    assert_eq!(forge("a", body).unwrap(), "text");
    assert_fails(forge("b", body), Corrupt, "authentication failed");
    assert_fails(forge("a", b"TRAR\x02\x01"), Invalid, "use a newer Treering");
    for index in 0..body.len() {
        let mut changed = body.to_vec();
        changed[index] ^= 1;
        assert!(forge("a", &changed).is_err() && forge("a", &body[..index]).is_err(), "{index}");
    }
}

#[test]
fn key_file_needs_64_digits_and_errors_do_not_quote_it() {
    let directory = tempfile::tempdir().unwrap();
    let (path, digits) = (directory.path().join("key"), "aB".repeat(32));
    assert_fails(Key::read(&path), Invalid, path.to_str().unwrap());
    assert_fails(Key::read(directory.path()), Invalid, "cannot use the archive key");
    let read = |text: &str| {
        std::fs::write(&path, text).unwrap();
        Key::read(&path).map(|key| key.current.0)
    };
    for text in [&digits, &format!("\u{feff} {digits}\r\n")] {
        assert_eq!(read(text), Ok([0xab; 32]));
    }
    assert_fails(read(&format!("{digits}\n").repeat(1100)), Invalid, "larger than 64 KiB");
    assert_fails(read(""), Invalid, "64 hexadecimal digits");
    for text in [
        &digits[1..],
        &digits[2..],
        &digits.repeat(99),
        &format!("{digits}\nz"),
        &digits.replace('a', "z"),
    ] {
        assert_eq!(read(text), read(""));
    }
}

#[test]
fn key_in_place_of_its_file_is_not_echoed() {
    let error = Key::read("5a".repeat(32).as_ref()).err().unwrap();
    assert_eq!(error.message, "--archive-key takes a file, not the key");
}
