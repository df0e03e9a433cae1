//! Gives machines to the autoscaler.
//!
//! The nodes run a script, which leaves each request as a file and waits until it is deleted.

use crate::machine::{Admission, Machine};
use crate::network::{PEER_PORT, address};
use crate::system::{RUN_DIRECTORY, Result};
use serde_json::json;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const SCRIPT: &str = r#"#!/bin/sh
cd "${0%/*}" || exit
[ "$1" = list ] && exec cat inventory
: >"requests/$1 $2"
while [ -e "requests/$1 $2" ]; do sleep 0.1; done
[ "$1" = remove ] || grep -q "\"machines\":.*\"$2\".*\"next\"" inventory
"#;

fn path(name: &str) -> PathBuf {
    Path::new(RUN_DIRECTORY).join("provisioner").join(name)
}

/// Returns the setting `provisioner` of the nodes.
pub(crate) fn setting() -> String {
    format!("exec:{}", path("run").display())
}

/// One installation on a machine. Its name is never used again.
#[derive(Clone, Copy, Eq, PartialEq)]
struct Lease {
    index: usize,
    install_count: usize,
}

impl Lease {
    fn name(self) -> String {
        format!("machine{}-{}", self.index, self.install_count)
    }

    fn to_json(self) -> serde_json::Value {
        json!({"name": self.name(), "peer_address": format!("{}:{PEER_PORT}", address(self.index))})
    }
}

pub(crate) struct Provisioner {
    /// The machines that the autoscaler has added, oldest first.
    leases: Vec<Lease>,
    published: String,
    /// False while a fault may still need the machines.
    may_release: bool,
}

impl Provisioner {
    pub(crate) fn create() -> Result<Provisioner> {
        fs::create_dir_all(path("requests"))?;
        fs::write(path("run"), SCRIPT)?;
        fs::set_permissions(path("run"), fs::Permissions::from_mode(0o755))?;
        Ok(Provisioner { leases: Vec::new(), published: String::new(), may_release: false })
    }

    /// Sets whether the autoscaler may remove the nodes that it has added, and release their
    /// machines.
    pub(crate) fn allow_releases(&mut self, machines: &mut [Machine], is_allowed: bool) {
        self.may_release = is_allowed;
        self.forget_destroyed(machines);
        self.leases.iter().for_each(|it| machines[it.index].is_removable = is_allowed);
    }

    /// Executes the pending requests, and describes their effects.
    pub(crate) fn serve(&mut self, machines: &mut [Machine]) -> Result<Vec<String>> {
        let (mut events, mut served) = (Vec::new(), Vec::new());
        self.forget_destroyed(machines);
        for request in fs::read_dir(path("requests"))? {
            let request = request?;
            let is = |verb, it: &Lease| request.file_name() == *format!("{verb} {}", it.name());
            if let Some(lease) = next(machines).filter(|it| is("add", it)) {
                machines[lease.index].install(Admission::Join)?;
                machines[lease.index].is_removable = self.may_release;
                self.leases.push(lease);
                events.push(format!("the autoscaler adds machine {}", lease.index));
            } else if let Some(lease) = self.leases.iter().find(|it| is("remove", it)) {
                // A premature release waits here for good, and so fails the run.
                let machine = &mut machines[lease.index];
                if !self.may_release || machine.node.is_some() && !machine.is_leaving {
                    continue;
                }
                machine.destroy()?;
                events.push(format!("the autoscaler releases machine {}", lease.index));
                self.forget_destroyed(machines);
            }
            served.push(request.path());
        }
        self.publish(machines)?;
        served.into_iter().try_for_each(fs::remove_file)?;
        Ok(events)
    }

    /// The faults destroy and reinstall machines too.
    fn forget_destroyed(&mut self, machines: &[Machine]) {
        self.leases.retain(|Lease { index, install_count }| {
            machines[*index].is_installed() && machines[*index].install_count == *install_count
        });
    }

    fn publish(&mut self, machines: &[Machine]) -> Result<()> {
        // Without a spare machine, the next one is outside the network, and adding it fails.
        let next = next(machines).unwrap_or(Lease { index: machines.len(), install_count: 0 });
        let owned = Vec::from_iter(self.leases.iter().map(|it| it.to_json()));
        let inventory = json!({"machines": owned, "next": next.to_json()}).to_string();
        if inventory != self.published {
            fs::write(path("inventory.new"), &inventory)?;
            fs::rename(path("inventory.new"), path("inventory"))?;
            self.published = inventory;
        }
        Ok(())
    }
}

fn next(machines: &[Machine]) -> Option<Lease> {
    let index = machines.iter().position(|it| !it.is_installed())?;
    Some(Lease { index, install_count: machines[index].install_count + 1 })
}
