//! Who can set and read a target, and where its secrets do not appear.

use super::*;
use crate::backup::assert_contains;
use crate::s3::SECRET_ACCESS_KEY;
use crate::{console, http};
use treering_server::net::tokens::hash;

fn has_file_with(directory: impl AsRef<Path>, text: &str) -> bool {
    let contents = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
    files_below(directory).into_iter().any(|path| contents(path).contains(text))
}

#[test]
fn only_an_admin_of_all_keyspaces_starts_and_stops_the_archive() {
    let token = |name, rights| {
        format!("[[token]]\nname = '{name}'\nsha256 = '{}'\nrights = '{rights}'\n", hash(name))
    };
    let target = Target::directory();
    let limited = token("limited", "admin") + "keyspaces = ['default']\n";
    let tokens = [token("root", "admin"), token("shop", "write"), token("viewer", "read"), limited];
    let file = path_in(&target.directory, "tokens.toml");
    std::fs::write(&file, tokens.concat()).unwrap();
    let node = NodeProcess::start(&["--tokens", &file]);
    let is_running = || json(&node, "archive status --token viewer")["is_running"] == true;
    for (command, was_running) in [(target.start(""), false), (words("archive stop"), true)] {
        let with = |flags| [command.clone(), words(flags)].concat();
        for flags in ["", "--token viewer", "--token shop", "--token limited"] {
            assert_eq!(node.cli(&with(flags)).status.code(), Some(7), "{command:?} {flags}");
        }
        assert_eq!([is_running(), Path::new(&target.url).exists()], [was_running; 2]);
        node.cli_ok(&with("--token root"));
        assert_eq!(is_running(), !was_running);
    }
}

#[test]
#[ignore = "ci"]
fn target_belongs_to_one_cluster_and_one_key() {
    let Some(s3) = S3Server::start() else { return };
    let target = Target::bucket(&s3).encrypted(KEY);
    let ([one], [other]) = (target.start_cluster(), target.start_cluster());
    let mut nodes = [one, other];
    for node in &nodes {
        ok(node, "keyspace create ledger --engine raft --tablets 1");
        ok(node, &format!("put -k ledger owner {}", node.client_address));
    }
    let start = &target.start(SCHEDULE);
    let mut outputs = std::thread::scope(|scope| {
        nodes.each_ref().map(|it| scope.spawn(move || it.cli(start))).map(|it| it.join().unwrap())
    });
    if !outputs[0].status.success() {
        nodes.reverse();
        outputs.reverse();
    }
    let [owner, other] = &nodes;
    assert!(outputs[0].status.success() && !outputs[1].status.success(), "{outputs:?}");
    assert_contains(other.cli_err(start), "another cluster");
    assert_eq!(json(other, "archive status")["is_running"], false);
    let [window] = wait_for_windows(owner, "ledger");

    assert_contains(other.cli_ok(&target.open("archive status")), ": encrypted, keeps 20m");
    let wrong = Target::bucket(&s3).encrypted(&KEY.replace('6', "7"));
    for line in ["restore -k ledger --as copy", "restore --verify", "archive status"] {
        assert_contains(other.cli_err(&wrong.open(line)), "encrypted with a different key");
        assert_contains(other.cli_err(&Target::bucket(&s3).open(line)), "pass its key");
    }
    assert_eq!(target.entries_at(other, "ledger", window.last_ms), scan(owner, "ledger"));
    let _joined = wrong.join(owner);
    wait_until("the new node counts as live", || {
        ok(owner, "archive stop --force");
        !owner.cli(start).status.success()
    });
    assert_contains(owner.cli_err(start), "encrypted with a different key");
}

#[test]
#[ignore = "ci"]
fn secrets_are_in_no_log_status_or_data_directory() {
    // It is too random to be compressed.
    const VALUE: &str = "q8Zr1-Kd0xW_7uTm";
    let Some(mut s3) = S3Server::start() else { return };
    let target = Target::bucket(&s3).encrypted(KEY);
    let mut node = target.node(&["--log", "debug,openraft=info,h2=off"]);
    let transcript = node.launch_in_background();
    transcript.expect_serving();
    ok(&node, "keyspace drop default");
    ok(&node, "keyspace create ledger --engine raft --tablets 1");
    ok(&node, &format!("put -k ledger card {VALUE}"));

    // Errors could quote a rejected secret, or a line that does not parse.
    let (config, mut texts) = (std::fs::read_to_string(&s3.config).unwrap(), Vec::new());
    for suffix in ["-wrong", "' broken"] {
        let changed = config.replace(SECRET_ACCESS_KEY, &format!("{SECRET_ACCESS_KEY}{suffix}"));
        std::fs::write(&s3.config, changed).unwrap();
        texts.extend([target.start(SCHEDULE), target.open("restore")].map(|it| node.cli_err(&it)));
    }
    std::fs::write(&s3.config, config).unwrap();
    texts.push(node.cli_ok(&target.start(SCHEDULE)));
    wait_for_windows::<1>(&node, "ledger");
    s3.kill();
    wait_for_status(&node, has_problems);
    for line in ["status", "status --json", "archive status", "archive status --json"] {
        texts.push(ok(&node, line));
    }
    texts.push(http::get(&node.client_address, "/metrics").1);
    texts.push(console::snapshot(&node).to_string());
    transcript.expect("the archive has an error");
    node.kill();
    texts.push(transcript.text());

    assert!(has_file_with(node.data_path(), &target.url), "the search misses the metadata");
    for secret in [SECRET_ACCESS_KEY, KEY] {
        assert_eq!(texts.iter().find(|text| text.contains(secret)), None);
        assert!(!has_file_with(node.data_path(), secret));
    }
    assert!(has_file_with(s3.path(""), "TRAR") && !has_file_with(s3.path(""), VALUE));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "waits until a node rereads its credentials"]
    fn archive_continues_when_the_metadata_leader_loses_its_credentials() {
        let Some(s3) = S3Server::start() else { return };
        let (target, config) = (Target::bucket(&s3), std::fs::read_to_string(&s3.config).unwrap());
        let own_config = path_in(&target.directory, "s3.toml");
        std::fs::write(&own_config, &config).unwrap();
        let leader = NodeProcess::start(&["--s3-config", &own_config]);
        ok(&leader, "keyspace drop default");
        let [node, _third] = [(); 2].map(|()| target.join(&leader));
        ok(&node, "keyspace create ledger --engine raft --tablets 4");
        node.cli_ok(&target.start(SCHEDULE));
        wait_for_windows::<1>(&node, "ledger");
        assert_eq!(json(&node, "status")["leader"], 1);

        std::fs::write(&own_config, config.replace(SECRET_ACCESS_KEY, "revoked")).unwrap();
        wait_for_status(&node, has_problems);
        put_random(&node, "ledger", 0..64, 8);
        let [window] = wait_for_windows(&node, "ledger");
        assert_eq!(target.entries_at(&node, "ledger", window.last_ms), scan(&node, "ledger"));
        wait_for_status(&node, |it| it["problems"].to_string().contains("node 1"));
    }
}
