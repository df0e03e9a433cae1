//! Runs the commands of `docs/operating/archive.md` as they are printed.

use super::*;
use crate::node::{isolated, node_program};
use crate::operations::shifted_clock;
use crate::s3::{ACCESS_KEY_ID, SECRET_ACCESS_KEY};

/// Returns the `sh` blocks from a heading to the next one.
fn blocks<const N: usize>(heading: &str) -> [String; N] {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/archive.md");
    let page = std::fs::read_to_string(path).unwrap();
    let section = page.split_once(&format!("# {heading}\n")).unwrap().1.split("\n##").next();
    let blocks = section.unwrap().split("```").filter_map(|it| it.strip_prefix("sh\n"));
    Vec::from_iter(blocks.map(str::to_owned)).try_into().unwrap()
}

#[test]
#[ignore = "ci"]
fn undoing_a_mistaken_delete() {
    let Some(s3) = S3Server::start() else { return };
    let Some(libfaketime) = treering_launcher::libfaketime() else {
        assert!(std::env::var_os("CI").is_none(), "libfaketime is not installed");
        return println!("skipped: requires the package libfaketime");
    };
    let variables = [
        ("AWS_ENDPOINT_URL", &*format!("http://{}", s3.address)),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let restart = |node: &mut NodeProcess, minutes_ago: i32| {
        node.kill();
        node.environment = shifted_clock(&libfaketime, -60 * minutes_ago);
        node.environment.extend_from_slice(&variables);
        node.launch();
    };
    let shell = |node: &NodeProcess, block: &str| {
        let script = format!("treering() {{ \"$0\" \"$@\"; }}\n{block}");
        let mut bash = isolated("bash", &node.state);
        bash.args(["-ec", &script, &node_program()]).envs(variables.clone());
        let output = bash.env("TREERING_NODE", &node.client_address).output().unwrap();
        assert!(output.status.success(), "{block}{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let ([start], [check, repair]) =
        (blocks("Continuous backup"), blocks("Undoing a mistaken delete"));

    // S3 refuses a signature that is 15 minutes old.
    let mut node = NodeProcess::new(&[]);
    restart(&mut node, 13);
    ok(&node, "keyspace drop default");
    ok(&node, "keyspace create orders --engine raft --tablets 2");
    ok(&node, "put -k orders order-16 oak");
    shell(&node, &start);
    wait_for_status(&node, |it| !report(it, "orders").windows.is_empty());
    ok(&node, "put -k orders order-17 birch");
    ok(&node, "put -k orders order-18 ordered");

    restart(&mut node, 5);
    ok(&node, "put -k orders order-18 shipped");
    ok(&node, "put -k orders order-19 elm");
    let expected = scan(&node, "orders");
    ok(&node, "delete -k orders order-16");
    ok(&node, "delete -k orders order-17");

    let deleted_ms = now_ms() - 5 * 60_000;
    restart(&mut node, 0);
    wait_for_status(&node, |it| report(it, "orders").protected_ms > deleted_ms);
    assert_eq!(scan(&node, "orders").len(), 2);
    let output = shell(&node, &(check + &repair));
    assert_eq!(output.lines().filter(|line| *line == "birch").count(), 2, "{output}");
    assert_eq!(scan(&node, "orders"), expected);
    assert!(!ok(&node, "keyspace list").contains("orders-before"));

    shell(&node, "treering restore s3://backups/treering --at '10m ago' -k orders --as earlier");
    assert_eq!(ok(&node, "get -k earlier order-18"), "ordered\n");
}

#[test]
#[ignore = "ci"]
fn changing_the_key_leaves_no_hole() {
    let mut target = Target::directory();
    let path = path_in(&target.directory, "archive.key");
    std::fs::write(&path, KEY).unwrap();
    target.flags = vec!["--archive-key".to_owned(), path];
    let [mut node] = target.start_cluster();
    ok(&node, "keyspace create orders --engine raft --tablets 1");
    node.cli_ok(&target.start(SCHEDULE));
    let ([first], mut points) = (wait_for_windows(&node, "orders"), Vec::new());
    for (step, block) in blocks::<2>("Changing the key").iter().enumerate() {
        let mut bash = isolated("bash", &node.state);
        assert!(
            bash.args(["-ec", block]).current_dir(&target.directory).status().unwrap().success()
        );
        // The node would reread the file only within 30 s.
        node.kill();
        node.launch();
        ok(&node, &format!("put -k orders {step} oak"));
        let [window] = wait_for_windows(&node, "orders");
        assert_eq!(window.first_ms, first.first_ms);
        points.push((window.last_ms, scan(&node, "orders")));
    }
    for (at_ms, expected) in points {
        assert_eq!(target.entries_at(&node, "orders", at_ms), expected);
    }
    let old = Target { url: target.url.clone(), ..Target::directory() }.encrypted(KEY);
    assert!(node.cli_err(&old.open("restore --verify")).contains("a different key"));
}
