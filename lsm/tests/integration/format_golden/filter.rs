//! Checks a table's Bloom filter against docs/internals/format.md. For both policies (1 blocked, 2
//! standard), it rebuilds the filter from the hashes of the table's keys and prefixes and compares
//! every bit.

use super::bytes::Reader;
use super::table::TableCoverage;

/// Asserts that `bytes` is the filter for `hashes`. `property` is the table's filter property: the
/// policy in the low byte, and the bits per key above it.
pub fn check_filter(bytes: &[u8], property: u64, hashes: &[u64], coverage: &mut TableCoverage) {
    let (body, footer) = bytes.split_at(bytes.len() - 16);
    let mut reader = Reader::new("filter footer", footer);
    let [policy, bits_per_key, probes] = [reader.u8(), reader.u8(), reader.u8()];
    reader.expect_zeros(1);
    assert_eq!(reader.u32() as usize, hashes.len());
    reader.expect_zeros(8);
    reader.finish();
    assert_eq!(property, u64::from(policy) | u64::from(bits_per_key) << 8);
    coverage.filters[usize::from(policy)] += 1;
    match policy {
        1 => {
            let thresholds = [3, 4, 6, 7, 9, 11, 12, 15, 17, 19, 23, 26];
            let expected_probes =
                1 + thresholds.iter().filter(|&&threshold| bits_per_key >= threshold).count() as u8;
            assert_eq!(
                probes,
                if bits_per_key < 26 { expected_probes } else { (bits_per_key - 1) / 2 }
            );
            assert_eq!(body, build_blocked(hashes, bits_per_key, probes));
        }
        2 => {
            assert_eq!(probes, 0);
            check_standard(body, hashes, bits_per_key);
        }
        other => panic!("unknown filter policy {other}"),
    }
}

fn build_blocked(hashes: &[u64], bits_per_key: u8, probes: u8) -> Vec<u8> {
    let lines = (hashes.len() * usize::from(bits_per_key)).div_ceil(512).max(1);
    let mut bitmap = vec![0; lines * 64];
    for &hash in hashes {
        let line = ((u128::from(hash >> 32) * lines as u128) >> 32) as usize;
        let mut mixed = hash as u32;
        for _ in 0..probes {
            mixed = mixed.wrapping_mul(0x9e37_79b9);
            let bit = (mixed >> 23) as usize;
            bitmap[line * 64 + bit / 8] |= 1 << (bit % 8);
        }
    }
    bitmap
}

fn check_standard(body: &[u8], hashes: &[u64], bits_per_key: u8) {
    let mut reader = Reader::new("standard filter", body);
    assert_eq!(reader.u8(), 1);
    let bytes = reader.u64() as usize;
    let probes = u64::from(reader.u32());
    let first_key = [reader.u64(), reader.u64()];
    let second_key = [reader.u64(), reader.u64()];
    assert_eq!(&body[13..45], b"treering standard filter seed 01");
    let stored_bitmap = reader.take(bytes);
    reader.finish();
    assert_eq!(bytes, (hashes.len() * usize::from(bits_per_key)).div_ceil(8).max(8));
    let optimal_probes =
        (bytes as f64 * 8.0 / hashes.len() as f64 * std::f64::consts::LN_2).round();
    assert_eq!(probes, (optimal_probes as u64).max(1));

    let mut bitmap = vec![0; bytes];
    for &hash in hashes {
        let pair = [siphash13(first_key, hash), siphash13(second_key, hash)];
        for probe in 0..probes {
            let probe_hash = match probe {
                0 | 1 => pair[probe as usize],
                _ => pair[0].wrapping_add(probe.wrapping_mul(pair[1])) % 0xffff_ffff_ffff_ffc5,
            };
            let bit = (probe_hash % (bytes as u64 * 8)) as usize;
            bitmap[bit / 8] |= 1 << (bit % 8);
        }
    }
    assert_eq!(stored_bitmap, bitmap);
}

/// Returns the SipHash-1-3 of one little-endian `u64`.
fn siphash13(key: [u64; 2], message: u64) -> u64 {
    let mut v = [
        key[0] ^ 0x736f_6d65_7073_6575,
        key[1] ^ 0x646f_7261_6e64_6f6d,
        key[0] ^ 0x6c79_6765_6e65_7261,
        key[1] ^ 0x7465_6462_7974_6573,
    ];
    for word in [message, 8 << 56] {
        v[3] ^= word;
        sip_round(&mut v);
        v[0] ^= word;
    }
    v[2] ^= 0xff;
    (0..3).for_each(|_| sip_round(&mut v));
    v[0] ^ v[1] ^ v[2] ^ v[3]
}

fn sip_round(v: &mut [u64; 4]) {
    v[0] = v[0].wrapping_add(v[1]);
    v[1] = v[1].rotate_left(13) ^ v[0];
    v[0] = v[0].rotate_left(32);
    v[2] = v[2].wrapping_add(v[3]);
    v[3] = v[3].rotate_left(16) ^ v[2];
    v[0] = v[0].wrapping_add(v[3]);
    v[3] = v[3].rotate_left(21) ^ v[0];
    v[2] = v[2].wrapping_add(v[1]);
    v[1] = v[1].rotate_left(17) ^ v[2];
    v[2] = v[2].rotate_left(32);
}
