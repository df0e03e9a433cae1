//! Sends signals to nodes and other processes.

use super::node::{NodeProcess, wait_until};
use std::fs;
use std::process::Command;

pub(crate) fn signal(node: &NodeProcess, name: &str) {
    signal_process(&node.process_id().to_string(), name);
}

/// For `-STOP`, also waits for the effect. On a loaded machine, threads can still serve a request
/// after `kill` has returned.
pub(crate) fn signal_process(id: &str, name: &str) {
    assert!(Command::new("kill").args([name, id]).status().unwrap().success());
    if name == "-STOP" {
        wait_until("all threads have stopped", || {
            let tasks = fs::read_dir(format!("/proc/{id}/task")).unwrap().flatten();
            let mut states = tasks.flat_map(|it| fs::read_to_string(it.path().join("stat")));
            states.all(|state| state.contains(") T "))
        });
    }
}
