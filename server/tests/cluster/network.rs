//! A virtual network for partition tests. Each machine is a network namespace, connected to a
//! shared bridge by a veth pair.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// A simulated machine: its network namespace and IP address.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(crate) namespace: String,
    pub(crate) address: String,
}

/// Machines connected by a bridge. Their namespaces are deleted on drop.
pub(crate) struct Network {
    switch: String,
    machines: Vec<Machine>,
}

fn ip(arguments: &str) -> bool {
    let output = Command::new("ip").args(arguments.split(' ')).stdin(Stdio::null()).output();
    output.is_ok_and(|output| output.status.success())
}

impl Network {
    /// Creates `count` connected machines. Prints a notice and returns `None` if network namespaces
    /// cannot be created.
    pub(crate) fn new(count: usize) -> Option<Network> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = |index| format!("treering-{}-{number}-{index}", std::process::id());
        let machine =
            |index| Machine { namespace: name(index), address: format!("10.9.0.{}", index + 1) };
        let network = Network { switch: name(count), machines: (0..count).map(machine).collect() };
        let switch = &network.switch;
        if !ip(&format!("netns add {switch}")) {
            println!("skipped: requires `ip` and permission to create network namespaces");
            return None;
        }
        let mut commands = vec![
            format!("-n {switch} link add bridge type bridge"),
            format!("-n {switch} link set bridge up"),
        ];
        for (index, Machine { namespace, address }) in network.machines.iter().enumerate() {
            commands.extend([
                format!("netns add {namespace}"),
                format!(
                    "-n {switch} link add wire{index} type veth peer name wire netns {namespace}"
                ),
                format!("-n {switch} link set wire{index} master bridge"),
                format!("-n {switch} link set wire{index} up"),
                format!("-n {namespace} addr add {address}/24 dev wire"),
                format!("-n {namespace} link set wire up"),
                format!("-n {namespace} link set lo up"),
            ]);
        }
        commands.iter().for_each(|command| assert!(ip(command), "ip {command}"));
        Some(network)
    }

    pub(crate) fn machine(&self, index: usize) -> &Machine {
        &self.machines[index]
    }

    /// Disconnects a machine from the network, in both directions.
    pub(crate) fn disconnect(&self, index: usize) {
        assert!(ip(&format!("-n {} link set wire{index} down", self.switch)));
    }

    /// Makes a machine drop the packets for peer ports in one direction, `input` or `output`.
    /// Connections in the other direction keep working.
    pub(crate) fn drop_peer_packets(&self, index: usize, direction: &str) {
        self.drop_packets(index, direction, "tcp dport 4201");
    }

    /// Cuts the link between two machines, until the first one accepts packets again.
    pub(crate) fn cut_link(&self, index: usize, other: usize) {
        self.drop_packets(index, "input", &format!("ip saddr {}", self.machines[other].address));
    }

    /// Keeps machine `other` from opening connections to machine `index`.
    pub(crate) fn drop_new_connections(&self, index: usize, other: usize) {
        let source = &self.machines[other].address;
        self.drop_packets(index, "input", &format!("ip saddr {source} tcp flags == syn"));
    }

    fn drop_packets(&self, index: usize, direction: &str, filter: &str) {
        let nft = format!("netns exec {} nft add", self.machines[index].namespace);
        for rule in [
            "table ip faults",
            &format!("chain ip faults cut {{ type filter hook {direction} priority 0 ; }}"),
            &format!("rule ip faults cut {filter} drop"),
        ] {
            assert!(ip(&format!("{nft} {rule}")), "nft add {rule}");
        }
    }

    pub(crate) fn accept_peer_packets(&self, index: usize) {
        assert!(ip(&format!("netns exec {} nft flush ruleset", self.machines[index].namespace)));
    }

    pub(crate) fn reconnect(&self, index: usize) {
        assert!(ip(&format!("-n {} link set wire{index} up", self.switch)));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in self.machines.iter().map(|machine| &machine.namespace).chain([&self.switch]) {
            ip(&format!("netns del {name}"));
        }
    }
}
