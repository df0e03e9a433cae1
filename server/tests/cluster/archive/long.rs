//! The tests of the archive that take minutes. `TREERING_BACKUP_MB` sets the amount of data of the
//! incremental backup.

mod bank;

use super::*;
use std::collections::BTreeSet;
use treering_client::Scan;

const VALUE_BYTES: usize = 1000;

/// Returns an order in JSON, which has both repeated and random text.
fn order(number: u64, is_changed: bool) -> Vec<u8> {
    let mut random = Random::scrambled(2 * number + u64::from(is_changed));
    let mut text = format!(r#"{{"id":{number},"customer":"{:x}","items":["#, random.next_u64());
    while text.len() < VALUE_BYTES - 100 {
        let (sku, count, cents) = (random.next_u64(), 1 + random.below(9), random.below(100_000));
        let state = random.pick(&["ordered", "packed", "shipped", "returned"]);
        text +=
            &format!(r#"{{"sku":"{sku:x}","count":{count},"cents":{cents},"state":"{state}"}},"#);
    }
    text.pop();
    format!("{:VALUE_BYTES$}", text + "]}").into_bytes()
}

#[test]
#[ignore = "long"]
fn backup_after_1_percent_has_changed_is_under_15_percent_of_the_first() {
    let megabytes = std::env::var("TREERING_BACKUP_MB").map(|it| it.parse::<u64>().unwrap());
    let count = megabytes.map_or(2 << 30, |it| it * 1_000_000) / VALUE_BYTES as u64;
    let start_node = || NodeProcess::start(&["--memory", "512MiB"]);
    let (target, node) = (Target::directory(), start_node());
    put_all(&node, "default", (0..count).map(|it| (it, order(it, false))));
    node.cli_ok(&target.start("--keep 20m --interval 1d --bandwidth 1GiB"));
    let status = wait_for_status(&node, |it| report(it, "default").base_count == 1);
    let (first_ms, first_bytes) = (report(&status, "default").protected_ms, target.bytes());

    let (mut random, mut changed) = (Random::scrambled(1), BTreeSet::new());
    while (changed.len() as u64) < count / 100 {
        changed.insert(random.below(count));
    }
    put_all(&node, "default", changed.iter().map(|it| (*it, order(*it, true))));
    // This is about the longest interval at which the next backup is due.
    node.cli_ok(&target.start(&format!("--interval {}s", (now_ms() - first_ms).div_ceil(1000))));
    wait_for_status(&node, |it| report(it, "default").protected_ms > first_ms);
    drop(node);
    let second_bytes = target.bytes() - first_bytes;
    let percent = 100.0 * second_bytes as f64 / first_bytes as f64;
    println!("the backup of {count} entries added {first_bytes} bytes");
    println!("after {} writes, the next added {second_bytes} bytes: {percent:.2}%", changed.len());
    assert!(percent < 15.0);

    let (node, mut restored_count) = (start_node(), 0);
    node.cli_ok(&target.open("restore"));
    block_on(async {
        let mut pages = connect(&node, "default").await.scan_pages(Scan::keyspace());
        while let Some(page) = pages.next_page().await.unwrap() {
            for entry in page.entries {
                let number: u64 = str::from_utf8(&entry.key).unwrap().parse().unwrap();
                let expected = order(number, changed.contains(&number));
                assert!(entry.values.len() == 1 && entry.values[0].value == expected, "{number}");
                restored_count += 1;
            }
        }
    });
    assert_eq!(restored_count, count);
}
