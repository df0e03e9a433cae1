//! Scans with cursors and options, range deletes and batches, through the client, gRPC and the CLI.

use super::backup::start_three_nodes;
use super::node::{NodeProcess, wait_until};
use super::three_nodes::block_on;
use bytes::Bytes;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;
use tonic::Code;
use treering_server::base::wire::v1::batch_write_response::outcome::Outcome;
use treering_server::base::wire::v1::kv_client::KvClient;
use treering_server::base::wire::v1::{BatchWriteRequest, ScanRequest, WriteOptions, WriteRequest};
use treering_server::client::{
    Client, Error, ErrorReason, Keyspace, Mutation, Options, Scan, ScannedEntry, SortRange,
};

fn put(sort: String, value: impl Into<Bytes>) -> Mutation {
    Mutation { sort: sort.into(), value: Some(value.into()), ..Mutation::default() }
}

async fn connect(node: &NodeProcess) -> Keyspace {
    Client::connect([&node.client_address]).await.unwrap().keyspace("default")
}

/// Returns the entries and the last cursor of a scan.
async fn collect(keyspace: &Keyspace, scan: Scan) -> Result<(Vec<ScannedEntry>, Bytes), Error> {
    let (mut pages, mut entries, mut cursor) =
        (keyspace.scan_pages(scan), Vec::new(), Bytes::new());
    while let Some(page) = pages.next_page().await? {
        entries.extend(page.entries);
        cursor = page.cursor;
    }
    Ok((entries, cursor))
}

fn sort_keys(entries: &[ScannedEntry]) -> Vec<u32> {
    entries.iter().map(|entry| str::from_utf8(&entry.sort).unwrap().parse().unwrap()).collect()
}

#[test]
#[ignore = "ci"]
fn local_keyspace_is_that_of_the_first_reachable_contact_point() {
    // Enough concurrent writes to make a node count as busy.
    const COUNT: usize = 500;
    let mut nodes = start_three_nodes();
    nodes[0].cli_ok(&["keyspace", "create", "cache", "--engine", "local", "--tablets", "2"]);
    let scan = ["scan", "-k", "cache"];
    for node in &nodes {
        wait_until("the node has the keyspace", || node.cli(&scan).status.success());
    }
    let entry_count = |node: &NodeProcess| node.cli_ok(&scan).lines().count();
    let contact_points = [nodes[2].client_address.clone(), nodes[1].client_address.clone()];
    block_on(async {
        let cache = Client::connect(contact_points.clone()).await.unwrap().keyspace("cache");
        let write = |number: usize| (format!("k{number}"), vec![put(String::new(), "v")]);
        assert!(cache.write_batch((0..COUNT).map(write)).await.iter().all(Result::is_ok));
        assert_eq!(nodes.each_ref().map(entry_count), [0, 0, COUNT]);
        assert_eq!(collect(&cache, Scan::keyspace()).await.unwrap().0.len(), COUNT);
        assert_eq!(cache.delete_range("k0", SortRange::all()).await.unwrap(), 1);

        // This timeout allows a hedged read, but no second attempt.
        let options = Options { timeout: Duration::from_millis(500), ..Options::default() };
        let client = Client::connect_with(contact_points.clone(), options).await.unwrap();
        let reader = client.keyspace("cache");
        let mut read = reader.get("k1").await;
        // The short timeout can also expire on a loaded machine.
        for _ in 0..100 {
            if read.is_ok() {
                break;
            }
            read = reader.get("k1").await;
        }
        assert!(read.unwrap().value().is_some());

        // Neither a hedged read nor a retried write may succeed on the second contact point.
        nodes[2].signal(libc::SIGSTOP);
        let (read, written) = tokio::join!(reader.get("k1"), cache.put("oak", "600"));
        assert!(matches!(read, Err(Error::Unreachable(_))), "{read:?}");
        assert!(matches!(written, Err(Error::Unreachable(_))), "{written:?}");

        nodes[2].kill();
        assert!(cache.get("k1").await.unwrap().value().is_none());
        cache.put("yew", "2000").await.unwrap();
        assert_eq!([&nodes[0], &nodes[1]].map(entry_count), [0, 1]);
        assert_eq!(cache.delete_range("yew", SortRange::all()).await.unwrap(), 1);
    });
}

#[test]
#[ignore = "ci"]
fn scans_continue_through_another_node_after_theirs_is_killed() {
    // The whole is far larger than the buffers of a stream.
    const COUNT: usize = 600;
    let mut nodes = start_three_nodes();
    block_on(async {
        let keyspace = connect(&nodes[0]).await;
        let value = Bytes::from(vec![7; 40_000]);
        let write = |number| (format!("k{number}"), vec![put(String::new(), value.clone())]);
        for numbers in Vec::from_iter(0..COUNT).chunks(50) {
            let outcomes = keyspace.write_batch(numbers.iter().map(write)).await;
            outcomes.into_iter().for_each(|outcome| drop(outcome.unwrap()));
        }
        let (expected, _) = collect(&keyspace, Scan::keyspace().keys_only()).await.unwrap();
        let expected: Vec<Bytes> = expected.into_iter().map(|entry| entry.key).collect();
        assert_eq!(expected.len(), COUNT);

        // A cursor from a node that has died is valid on the others.
        let mut client =
            KvClient::connect(format!("http://{}", nodes[0].client_address)).await.unwrap();
        let mut stream = client.scan(ScanRequest::default()).await.unwrap().into_inner();
        let mut page = stream.message().await.unwrap().unwrap();
        nodes[0].kill();
        let mut entries = std::mem::take(&mut page.entries);
        while let Ok(next) = stream.message().await {
            page = next.expect("the stream breaks before its end");
            entries.append(&mut page.entries);
        }
        entries.extend(collect(&keyspace, Scan::keyspace().after(page.cursor)).await.unwrap().0);
        assert!(entries.iter().map(|entry| &entry.key).eq(&expected));
        nodes[0].launch();

        // The client resumes by itself. Its node is unknown, so each is killed in turn.
        let mut pages = keyspace.scan_pages(Scan::keyspace().reverse());
        let mut keys = Vec::new();
        for node in &mut nodes {
            keys.extend(
                pages.next_page().await.unwrap().unwrap().entries.into_iter().map(|it| it.key),
            );
            node.kill();
            node.launch();
        }
        while let Some(page) = pages.next_page().await.unwrap() {
            assert!(page.entries.iter().all(|entry| entry.values[0].value == value));
            keys.extend(page.entries.into_iter().map(|entry| entry.key));
        }
        assert!(keys.iter().rev().eq(&expected));
    });
}

#[test]
fn client_pages_through_a_partition_and_deletes_ranges() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        let keyspace = connect(&node).await;
        let chunk = |first: u32| {
            ("p", (first..first + 500).map(|number| put(format!("{number:04}"), "v")).collect())
        };
        let outcomes =
            keyspace.write_batch((0..3000).step_by(500).map(chunk).chain([("", vec![])])).await;
        assert!(outcomes[..6].iter().all(Result::is_ok) && outcomes[6].is_err());

        let latest = Scan::partition("p", SortRange::prefix("01")).reverse().limit(3);
        let (first, cursor) = collect(&keyspace, latest.clone()).await.unwrap();
        let (second, _) =
            collect(&keyspace, latest.after(cursor.clone()).keys_only()).await.unwrap();
        assert_eq!([sort_keys(&first), sort_keys(&second)], [[199, 198, 197], [196, 195, 194]]);
        assert!(first[0].values[0].value == "v" && second[0].values.is_empty());
        for (cursor, cause) in [(cursor, "another scan"), ("junk".into(), "malformed")] {
            let scan = Scan::partition("p", SortRange::all()).limit(3).after(cursor);
            let error = collect(&keyspace, scan).await.unwrap_err();
            assert!(
                matches!(error, Error::Refused { reason: ErrorReason::Invalid, .. }),
                "{error}"
            );
            assert!(error.to_string().contains(cause), "{error}");
        }

        keyspace.delete("p").await.unwrap();
        let middle = SortRange::all().starting_at("0002").ending_before("2998");
        assert_eq!(keyspace.delete_range("p", middle.clone()).await.unwrap(), 2996);
        assert_eq!(keyspace.delete_range("p", middle).await.unwrap(), 0);
        assert_eq!(sort_keys(&keyspace.scan("p", "", 3).await.unwrap()), [0, 1, 2998]);
        assert_eq!(keyspace.delete_range("p", SortRange::all()).await.unwrap(), 4);
        assert!(keyspace.scan("", "", 0).await.unwrap().is_empty());
        assert!(keyspace.delete_range("", SortRange::all()).await.is_err());
    });
}

#[test]
fn batch_has_an_outcome_per_write_and_can_be_repeated() {
    let node = NodeProcess::start(&[]);
    block_on(async {
        let mut client =
            KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let write = |key: &'static str| {
            // With an empty context, a write that is applied twice leaves two siblings.
            let sibling = Mutation { context: Some(Bytes::new()), ..put(String::new(), "v") };
            WriteRequest { key: key.into(), mutations: vec![sibling], ..WriteRequest::default() }
        };
        let batch = |writes, age_ms| {
            let options = Some(WriteOptions { operation: 77, age_ms, ..WriteOptions::default() });
            BatchWriteRequest { writes, options, ..BatchWriteRequest::default() }
        };
        for age_ms in [0, 1] {
            let request = batch(["oak", "", "oak", "elm"].map(write).into(), age_ms);
            let outcomes = client.batch_write(request).await.unwrap().into_inner().outcomes;
            let is_written =
                outcomes.iter().map(|it| matches!(it.outcome, Some(Outcome::Written(_))));
            assert!(is_written.eq([true, false, true, true]), "{outcomes:?}");
        }
        let keyspace = connect(&node).await;
        assert_eq!(keyspace.get("oak").await.unwrap().values().len(), 2);
        assert_eq!(keyspace.get("elm").await.unwrap().values().len(), 1);

        let large = WriteRequest { mutations: vec![Mutation::default(); 600], ..write("ash") };
        let elsewhere = WriteRequest { keyspace: "other".to_owned(), ..write("ash") };
        for writes in [vec![write("ash"); 1025], vec![large; 2], vec![elsewhere]] {
            let status = client.batch_write(batch(writes, 0)).await.unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        }
        assert!(keyspace.get("ash").await.unwrap().value().is_none());
    });
}

#[test]
fn grouped_batch_keeps_an_outcome_per_write() {
    let node = NodeProcess::start(&[]);
    for engine in ["quorum", "local"] {
        node.cli_ok(&["keyspace", "create", engine, "--engine", engine, "--tablets", "1"]);
    }
    block_on(async {
        let mut client =
            KvClient::connect(format!("http://{}", node.client_address)).await.unwrap();
        let mut operation = 0;
        // Returns the timestamp of each write that succeeded.
        let mut write = async |keyspace: &str, keys: [&'static str; 3]| {
            let writes = keys.map(|key| {
                let mutations = vec![put(String::new(), key)];
                WriteRequest { key: key.into(), mutations, ..WriteRequest::default() }
            });
            operation += 10;
            let options = Some(WriteOptions { operation, strict: true, ..WriteOptions::default() });
            let (keyspace, writes) = (keyspace.to_owned(), writes.into());
            let request = BatchWriteRequest { keyspace, writes, options, group: true };
            let outcomes = client.batch_write(request).await.unwrap().into_inner().outcomes;
            let times = outcomes.into_iter().map(|it| match it.outcome {
                Some(Outcome::Written(receipt)) => Some(receipt.time),
                _ => None,
            });
            times.collect::<Vec<_>>()
        };
        let times = write("quorum", ["oak", "elm", "ash"]).await;
        assert_eq!(times, [Some(times[0].unwrap()); 3], "a group has one timestamp");
        // These groups are invalid or refused, so their writes run one by one.
        for (keyspace, keys) in [
            ("quorum", ["fir", "", "yew"]),
            ("quorum", ["box", "box", "bay"]),
            ("local", ["oak", "elm", "ash"]),
        ] {
            let times = write(keyspace, keys).await;
            assert!(times.iter().map(Option::is_none).eq(keys.map(str::is_empty)), "{keys:?}");
        }
    });
    let entry_count = |keyspace| node.cli_ok(&["scan", "-k", keyspace]).lines().count();
    assert_eq!(["quorum", "local"].map(entry_count), [7, 3]);
}

/// Runs `treering batch`, and returns its exit code, standard output and standard error.
fn batch(node: &NodeProcess, input: &str) -> (Option<i32>, String, String) {
    let mut command = node.program();
    command.args(["batch", "--node", &node.client_address]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    (output.status.code(), stdout, stderr)
}

#[test]
fn commands_write_batches_scan_with_options_and_delete_ranges() {
    let node = NodeProcess::start(&[]);
    let row =
        |key: &str, sort: &str| format!(r#"{{"key":"{key}","sort":"{sort}","value":"v"}}"#) + "\n";
    let rows =
        [row("s", ""), row("s", "a1"), row("", ""), row("s", "a2"), row("s", "b"), row("t", "")];
    let (code, outcomes, _) = batch(&node, &rows.concat());
    assert_eq!((code, outcomes.matches("written").count()), (Some(4), 5), "{outcomes}");
    assert!(outcomes.contains("line 3: failed: "), "{outcomes}");
    for (input, cause) in [
        (row("u", "").repeat(2), "same key"),
        (r#"{"key":"u"}"#.into(), "either"),
        (r#"["u","s","v",false,5]"#.into(), "not an object"),
        ("{bad".into(), "invalid JSON at column 2"),
    ] {
        let (code, _, error) = batch(&node, &input);
        assert!(code == Some(4) && error.contains(cause), "{error}");
    }

    for (arguments, cause) in [
        (&["delete-range", "s", "--from", "b", "--to", "a"][..], "swap them"),
        (&["scan", "s", "--cursor", ""], "--cursor is empty"),
    ] {
        let mut command = node.program();
        let output =
            command.args(arguments).args(["--node", &node.client_address]).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && error.contains(cause), "{error}");
    }
    let cli = |arguments: &str| node.cli_ok(&Vec::from_iter(arguments.split(' ')));
    assert_eq!(cli("scan s --prefix a --reverse"), "s/a2 = v\ns/a1 = v\n");
    assert_eq!(cli("scan s --from a2 --to b --keys-only"), "s/a2\n");
    let first = node.cli(&["scan", "s", "-n", "2", "--print-cursor"]);
    let cursor = String::from_utf8(first.stderr).unwrap();
    assert_eq!(cli(&format!("scan s --keys-only --cursor {}", cursor.trim())), "s/a2\ns/b\n");
    assert!(node.cli_err(&["scan", "t", "--cursor", cursor.trim()]).contains("another scan"));
    let segments =
        |command: &str| [0, 1, 2].map(|it| cli(&format!("{command} --segment {it}/3"))).concat();
    assert_eq!(segments("scan"), cli("scan"));
    let exported = cli("export");
    assert_eq!((segments("export"), exported.lines().count()), (exported.clone(), 5));
    let sorted =
        |text: &str| Vec::from_iter(std::collections::BTreeSet::from_iter(text.lines())).concat();
    let parallel = segments("export --parallel 3");
    assert_eq!((sorted(&parallel), parallel.len()), (sorted(&exported), exported.len()));

    assert!(node.cli_err(&["delete-range", "s", "--prefix", ""]).contains("--prefix is empty"));
    assert!(node.cli_err(&["delete-range", "s", "--level", "any"]).contains("ANY"));
    assert_eq!(cli("delete-range s --prefix a"), "deleted 2 entries\n");
    assert_eq!(cli("delete s") + &cli("scan s"), "s/b = v\n");
    assert_eq!(cli("delete-range s --json"), "{\"deleted\":1,\"substitutes\":0}\n");
    assert_eq!(batch(&node, r#"{"key":"t","delete":true}"#).0, Some(0));
    assert_eq!(cli("scan"), "");
}
