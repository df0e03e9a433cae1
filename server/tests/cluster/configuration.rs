//! Settings, resource limits, file modes and the default log of a node.

use super::node::{NodeProcess, PROGRAM, wait_until};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

/// Runs `treering config` with a config file, environment variables and flags.
fn config(file: &str, environment: &[(&str, &str)], flags: &[&str]) -> Output {
    let path = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&path, file).unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["config", "--config"]).arg(path.path()).args(flags);
    command.envs(environment.iter().copied()).output().unwrap()
}

/// Returns the node's command, run by a shell after `setup`.
fn command_after_shell_setup(setup: &str, node: &NodeProcess) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{setup} && exec \"$@\""), "sh", PROGRAM]);
    command.args(node.command().get_args());
    command
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn invalid_setting_gives_the_same_error_from_every_source() {
    for (key, value) in [
        ("tls-client-ca", "ca.pem"),
        ("tls-peer-ca", "ca.pem"),
        ("tls-peer-name", "node"),
        ("tls-key", "key.pem"),
        ("log", "inof"),
        ("advertise", "db1:4200"),
    ] {
        let variable = format!("TREERING_{}", key.to_uppercase().replace('-', "_"));
        let outputs = [
            config(&format!("{key} = {value:?}"), &[], &[]),
            config("", &[(&variable, value)], &[]),
            config("", &[], &[&format!("--{key}"), value]),
        ];
        for output in &outputs {
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.code() == Some(2) && error.contains(key), "{key}: {error}");
            assert_eq!(output.stderr, outputs[0].stderr);
        }
    }
}

#[test]
fn tls_settings_can_come_from_different_sources() {
    let output = config(
        "tls-certificate = 'node.pem'",
        &[("TREERING_TLS_KEY", "key.pem")],
        &["--tls-peer-ca", "ca.pem"],
    );
    assert!(output.status.success(), "{output:?}");
    let settings: toml::Table = String::from_utf8(output.stdout).unwrap().parse().unwrap();
    assert_eq!(settings["tls-key"].as_str(), Some("key.pem"));
}

#[test]
fn default_memory_respects_the_cgroup_limit() {
    // A private mount namespace shows a limit of 1 GiB for both cgroup versions. No real cgroup
    // changes.
    let setup = "grep -Eq ' /sys/fs/cgroup(/memory)? .* - cgroup' /proc/self/mountinfo \
                 && mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup && mkdir memory \
                 && echo 1073741824 | tee memory.max >memory/memory.limit_in_bytes";
    let run = |command: &str| {
        let script = format!("{setup} && {command}");
        Command::new("unshare").args(["--mount", "sh", "-c", &script, PROGRAM]).output()
    };
    if !run("true").is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: needs root, unshare(1) and cgroups in /sys/fs/cgroup");
        return;
    }
    let settings = String::from_utf8(run("exec \"$0\" config").unwrap().stdout).unwrap();
    assert!(settings.contains("memory = \"256MiB\""), "{settings}");
}

#[test]
fn soft_limit_on_open_files_is_raised() {
    let mut node = NodeProcess::new(&[]);
    node.launch_with(command_after_shell_setup("ulimit -Sn 128 && ulimit -Hn 1000", &node));
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.process().id())).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(line.split_whitespace().collect::<Vec<_>>(), ["1000", "1000", "files"]);
}

#[test]
fn new_directories_are_private_and_existing_ones_keep_their_mode() {
    let mut node = NodeProcess::new(&[]);
    std::fs::remove_dir(node.data_path()).unwrap();
    node.launch_with(command_after_shell_setup("umask 022", &node));
    node.cli_ok(&["checkpoint", "monday"]);
    node.cli_ok(&["backup", node.data_path().join("backup").to_str().unwrap()]);
    for name in ["checkpoints", "checkpoints/monday", "backup", ""] {
        assert_eq!(mode(&node.data_path().join(name)), 0o700, "{name:?}");
    }
    node.kill();
    std::fs::set_permissions(node.data_path(), Permissions::from_mode(0o750)).unwrap();
    node.launch();
    assert_eq!(mode(node.data_path()), 0o750);
}

#[test]
fn default_log_has_no_raft_errors_while_a_node_is_down() {
    let log = tempfile::NamedTempFile::new().unwrap();
    // An empty filter selects the default.
    let mut first = NodeProcess::new(&["--log", ""]);
    let mut command = first.command();
    command.stderr(log.reopen().unwrap());
    first.launch_with(command);
    let mut second = NodeProcess::start(&["--join", &first.peer_address]);
    first.wait_for_rebalancing();
    second.kill();
    wait_until("the second node is down", || first.cli_ok(&["status"]).contains("DOWN"));
    let unavailable = first.cli(&["put", "oak", "600 years", "--level", "all"]);
    assert!(first.stop());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.contains("INFO") && !log.contains("RPCError") && !log.contains("ERROR"), "{log}");
    assert!(matches!(unavailable.status.code(), Some(5 | 6)), "{unavailable:?}");
}
