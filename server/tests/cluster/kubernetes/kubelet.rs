//! Stands in for the kubelets, the cluster DNS and the storage of a Kubernetes cluster.

use super::container::Container;
use super::control_plane::{ControlPlane, NAMESPACE, in_namespace, outcome};
use super::{items, text};
use crate::network::Machine;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use tempfile::TempDir;

/// Volumes are not reused, so this bounds the number of claims in a test.
const VOLUME_COUNT: usize = 16;

/// Runs the scheduled pods. A pod has the IP address of its machine, so a machine fits one node.
pub(super) struct Kubelet {
    /// The containers by the UID of their pod.
    containers: BTreeMap<String, Container>,
    /// The names of the pods whose containers are kept from running.
    pub(super) down: BTreeSet<&'static str>,
    machines: Vec<Machine>,
    volumes: TempDir,
}

impl Kubelet {
    /// Registers the persistent volumes, and `machines` with 2 in each zone.
    pub(super) fn register(plane: &ControlPlane, machines: Vec<Machine>) -> Kubelet {
        for (index, machine) in machines.iter().enumerate() {
            let name = &machine.namespace;
            let labels = json!({
                "kubernetes.io/hostname": name,
                "topology.kubernetes.io/zone": format!("z{}", index / 2),
            });
            let node = json!({
                "metadata": {"name": name, "labels": labels},
                "status": {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "8"}},
            });
            plane.call("POST", "/api/v1/nodes", Some(node)).unwrap();
        }
        let volumes = tempfile::tempdir().unwrap();
        for name in (0..VOLUME_COUNT).map(|index| format!("volume-{index}")) {
            let spec = json!({
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": volumes.path().join(&name)},
            });
            let volume = json!({"metadata": {"name": name}, "spec": spec});
            plane.call("POST", "/api/v1/persistentvolumes", Some(volume)).unwrap();
        }
        Kubelet { containers: BTreeMap::new(), down: BTreeSet::new(), machines, volumes }
    }

    pub(super) fn container(&self, pod: &str) -> Result<&Container, String> {
        self.containers.values().find(|it| it.name == pod).ok_or(format!("{pod} is not running"))
    }

    /// Returns the logs of the running updaters.
    pub(super) fn updater_log(&self) -> String {
        let updaters = self.containers.values().filter(|it| it.name.contains("-updater-"));
        updaters.map(Container::log).collect()
    }

    /// Starts and stops containers, and reports their readiness. Returns the pods of the
    /// StatefulSet as they were.
    pub(super) fn sync(&mut self, plane: &ControlPlane) -> Vec<Value> {
        let pods: Vec<Value> = items(&plane.get("pods")["items"]).cloned().collect();
        self.containers.retain(|uid, _| pods.iter().any(|pod| pod["metadata"]["uid"] == *uid));
        let hosts = hosts_file(plane);
        for pod in &pods {
            let machine = self.machines.iter().find(|it| pod["spec"]["nodeName"] == it.namespace);
            let Some(machine) = machine else { continue };
            let uid = text(&pod["metadata"]["uid"]);
            let path = in_namespace(&format!("pods/{}", text(&pod["metadata"]["name"])));
            if !pod["metadata"]["deletionTimestamp"].is_null() {
                self.containers.remove(uid).iter_mut().for_each(Container::terminate);
                let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
                // The pod may be gone already. Otherwise the next call retries.
                let _ = plane.call("DELETE", &path, Some(options));
                continue;
            }
            let create = || Container::new(plane, pod, machine, self.volumes.path());
            let container = self.containers.entry(uid.to_owned()).or_insert_with(create);
            container.set_hosts(&hosts);
            // As above, the next call retries a failed update.
            let report = |status: Value| {
                let patch = json!({"metadata": {"uid": uid}, "status": status});
                let _ = plane.call("PATCH", &format!("{path}/status"), Some(patch));
            };
            if let Some(status) = container.exit_status()
                && pod["spec"]["restartPolicy"] == "Never"
            {
                report(json!({"phase": if status.success() { "Succeeded" } else { "Failed" }}));
                continue;
            }
            let is_down = self.down.contains(container.name.as_str());
            match is_down {
                true => container.terminate(),
                false => container.ensure_running(),
            }
            // The probes of a waiting node run into their timeout, which would stall this loop.
            let is_serving = !is_down
                && (!is_node(pod) || container.log().contains("treering node "))
                && ["startupProbe", "livenessProbe", "readinessProbe"]
                    .iter()
                    .skip(if is_ready(pod) { 2 } else { 0 })
                    .all(|probe| container.passes(plane, probe));
            if pod["status"]["podIP"].is_null() || is_serving != is_ready(pod) {
                let condition = json!({
                    "type": "Ready",
                    "status": if is_serving { "True" } else { "False" },
                    "lastTransitionTime": timestamp(),
                });
                report(json!({
                    "phase": "Running", "podIP": machine.address, "conditions": [condition],
                }));
            }
        }
        pods.into_iter().filter(is_node).collect()
    }
}

fn is_node(pod: &Value) -> bool {
    pod["metadata"]["labels"]["app.kubernetes.io/name"] == "treering"
}

/// Returns the current time in the format of the API.
fn timestamp() -> String {
    let output = Command::new("date").args(["--utc", "+%FT%TZ"]).output().unwrap();
    outcome(output).unwrap().trim().to_owned()
}

pub(super) fn is_ready(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_null()
        && items(&pod["status"]["conditions"])
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Returns the records that the cluster DNS serves for headless services.
fn hosts_file(plane: &ControlPlane) -> String {
    let path = format!(
        "/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices\
         ?labelSelector=service.kubernetes.io/headless"
    );
    let mut hosts = String::new();
    for slice in items(&plane.call("GET", &path, None).unwrap()["items"]) {
        let service = text(&slice["metadata"]["labels"]["kubernetes.io/service-name"]);
        let domain = format!("{service}.{NAMESPACE}.svc.cluster.local");
        for endpoint in items(&slice["endpoints"]).filter(|it| it["conditions"]["ready"] == true) {
            let (address, host) = (text(&endpoint["addresses"][0]), text(&endpoint["hostname"]));
            hosts += &format!("{address} {domain}\n{address} {host}.{domain}\n");
        }
    }
    hosts
}
