//! Tests the Helm chart and the Kubernetes provisioner against a real control plane, with a local
//! process in place of each pod. They need root, and the programs that
//! `docs/operating/deployment.md` lists:
//!
//! ```sh
//! cargo test --test cluster kubernetes:: -- --ignored --test-threads 1
//! ```

mod container;
mod control_plane;
mod kubelet;
mod upgrade;

use super::network::Network;
use base64::prelude::{BASE64_STANDARD, Engine};
use control_plane::{ControlPlane, NAMESPACE, in_namespace};
use kubelet::Kubelet;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(600);
const MACHINE_COUNT: usize = 6;
const KEY_COUNT: usize = 20;
const BASE_VALUES: &str =
    "--set image.repository=treering --set extraArgs={--memory=64MiB,--threads=1}";

/// Polls `probe` until it returns `Ok`. Panics with its last error after [`TIMEOUT`].
#[track_caller]
fn eventually<T>(description: &str, mut probe: impl FnMut() -> Result<T, String>) -> T {
    println!("waiting until {description}");
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match probe() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{description}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

/// Returns the elements of a list, which the API omits if it is empty.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Succeeds if `output` contains `expected`.
fn containing(output: String, expected: &str) -> Result<(), String> {
    if output.contains(expected) { Ok(()) } else { Err(output) }
}

#[track_caller]
fn assert_fails(result: Result<String, String>, expected: &str) {
    containing(result.unwrap_err(), expected).unwrap();
}

/// A Kubernetes cluster in which the chart is installed as the release `treering`.
struct Cluster {
    kubelet: Kubelet,
    plane: ControlPlane,
    /// The flag that authenticates CLI commands, if they need one.
    token_flag: String,
    writers: Vec<upgrade::Writer>,
    _network: Network,
}

impl Cluster {
    fn start() -> Cluster {
        control_plane::require_programs();
        let network = Network::new(1 + MACHINE_COUNT).expect("these tests need root");
        let plane = ControlPlane::start(network.machine(0));
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/treering");
        std::os::unix::fs::symlink(chart, plane.path("chart")).unwrap();
        let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
        let namespace = json!({"metadata": {"name": NAMESPACE, "labels": labels}});
        plane.call("POST", "/api/v1/namespaces", Some(namespace)).unwrap();
        let machines = (1..=MACHINE_COUNT).map(|index| network.machine(index).clone()).collect();
        let kubelet = Kubelet::register(&plane, machines);
        Cluster {
            kubelet,
            plane,
            token_flag: String::new(),
            writers: Vec::new(),
            _network: network,
        }
    }

    /// Installs or upgrades the release.
    fn helm(&self, values: &str) -> Result<String, String> {
        self.plane.run(&format!("helm upgrade --install treering ./chart {BASE_VALUES} {values}"))
    }

    fn use_generated_token(&mut self) {
        let secret = self.plane.get("secrets/treering-tokens");
        let token = BASE64_STANDARD.decode(text(&secret["data"]["admin-token"])).unwrap();
        self.token_flag = format!("--token {}", String::from_utf8(token).unwrap());
    }

    /// Runs a CLI command in a pod that the tests neither remove nor erase.
    fn cli(&self, line: &str) -> Result<String, String> {
        self.kubelet.container("treering-1")?.exec(&format!("treering {line} {}", self.token_flag))
    }

    /// Runs the pods until `probe`, which receives them, returns `Ok`.
    #[track_caller]
    fn run_until<T>(
        &mut self,
        description: &str,
        probe: impl Fn(&Cluster, &[Value]) -> Result<T, String>,
    ) -> T {
        eventually(description, || {
            let pods = self.kubelet.sync(&self.plane);
            probe(self, &pods)
        })
    }

    /// Waits until there are `count` ready pods, claims and nodes, and no tablet is moving. Returns
    /// the nodes, in the order of their pods.
    #[track_caller]
    fn expect_size(&mut self, count: usize) -> Vec<Value> {
        self.run_until(&format!("the cluster has {count} nodes"), |cluster, pods| {
            let ready_count = pods.iter().filter(|pod| kubelet::is_ready(pod)).count();
            let claim_count = items(&cluster.plane.get("persistentvolumeclaims")["items"]).count();
            if [pods.len(), ready_count, claim_count] != [count; 3] {
                return Err(format!(
                    "{} pods, {ready_count} ready, {claim_count} claims",
                    pods.len()
                ));
            }
            let status: Value = serde_json::from_str(&cluster.cli("status --json")?).unwrap();
            let mut nodes: Vec<Value> = items(&status["nodes"]).cloned().collect();
            nodes.sort_by_key(|node| node["peer_address"].to_string());
            let is_settled = nodes.len() == count
                && nodes.iter().all(|node| node["is_down"] == false)
                && items(&status["keyspaces"]).all(|keyspace| keyspace["moves_left"] == 0);
            if is_settled { Ok(nodes) } else { Err(cluster.cli("status")?) }
        })
    }

    fn replicas(&self) -> String {
        self.plane.run("kubectl get statefulset treering -o jsonpath={.spec.replicas}").unwrap()
    }

    fn write_keys(&self) {
        let mut keys = (0..KEY_COUNT).peekable();
        eventually("the keys are written", || {
            while let Some(key) = keys.peek() {
                self.cli(&format!("put key{key} value{key}"))?;
                keys.next();
            }
            Ok(())
        });
    }

    fn expect_keys(&mut self) {
        let entries = self.run_until("the keys are readable", |cluster, _| cluster.cli("scan"));
        for key in 0..KEY_COUNT {
            assert!(entries.contains(&format!("value{key}\n")), "key{key}:\n{entries}");
        }
    }

    fn evict(&self, pod: &str) -> Result<Value, String> {
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
        self.plane.call("POST", &in_namespace(&format!("pods/{pod}/eviction")), Some(eviction))
    }
}

#[test]
#[ignore = "long; needs root and the Kubernetes programs"]
fn default_release_survives_eviction_a_lost_volume_and_a_rolling_update() {
    let mut cluster = Cluster::start();
    cluster.helm("").unwrap();
    cluster.use_generated_token();
    let nodes = cluster.expect_size(3);
    let racks: BTreeSet<&str> = nodes.iter().map(|node| text(&node["rack"])).collect();
    assert_eq!(racks, BTreeSet::from(["zone-z0", "zone-z1", "zone-z2"]));
    for pod in ["treering-0", "treering-1", "treering-2"] {
        let container = cluster.kubelet.container(pod).unwrap();
        assert_eq!(container.restart_count, 0, "{}", container.log());
        assert_fails(container.exec("treering status"), "requires a valid token");
        assert_fails(container.exec("ls /var/run/secrets"), "No such file");
    }
    cluster.write_keys();

    eventually("the budget allows an eviction", || cluster.evict("treering-2"));
    containing(cluster.evict("treering-0").unwrap_err(), "disruption budget").unwrap();
    cluster.expect_size(3);

    cluster.plane.run("kubectl delete pvc/data-treering-0 pod/treering-0 --wait=false").unwrap();
    let confirm = "touch /var/lib/treering/.replace-1";
    cluster.run_until("the empty pod asks for confirmation", |cluster, _| {
        containing(cluster.kubelet.container("treering-0")?.log(), confirm)
    });
    cluster.kubelet.container("treering-0").unwrap().exec(confirm).unwrap();
    assert_eq!(cluster.expect_size(3)[0]["id"], 4);

    cluster.upgrade("--set podAnnotations.revision=second,serviceAccountAnnotations.role=backups");
    let account = cluster.plane.run("kubectl get serviceaccount treering -o yaml").unwrap();
    assert!(account.contains("role: backups"), "{account}");
    // The token from before the upgrade still works.
    cluster.expect_size(3);
    cluster.expect_keys();
    assert_fails(cluster.helm("--set replicas=1"), "first drain and remove");
}

#[test]
#[ignore = "long; needs root and the Kubernetes programs"]
fn values_are_validated_and_probes_work_in_every_security_mode() {
    let mut cluster = Cluster::start();
    for (values, error) in [
        ("replica=3", "'replica' not allowed"),
        ("replicas=0", "/replicas"),
        ("autoscaling.enabled=true,replicas=1", "3 or more replicas"),
        ("image.repository=", "image.repository is required"),
        ("tokens.enabled=false", "clients must authenticate"),
        ("insecure=true,tls.secretName=mine", "insecure turns off"),
        ("autoscaling.enabled=true,persistence.whenScaled=Retain", "autoscaling requires"),
    ] {
        assert_fails(cluster.helm(&format!("--set {values}")), error);
    }
    cluster.helm("--set insecure=true,replicas=1").unwrap();
    cluster.run_until("the single pod is ready", |_, pods| {
        pods.iter().any(kubelet::is_ready).then_some(()).ok_or_else(String::new)
    });
    cluster.kubelet.container("treering-0").unwrap().exec("treering put oak 600").unwrap();
    cluster.plane.run("helm uninstall treering").unwrap();
    cluster.run_until("the pod is gone", |_, pods| {
        pods.is_empty().then_some(()).ok_or_else(String::new)
    });

    // The claim outlives the release, so the next one grows the same cluster.
    let peers = format!("treering-peers.{NAMESPACE}.svc.cluster.local");
    let service = format!("treering.{NAMESPACE}.svc.cluster.local");
    create_tls_secret(&cluster.plane, "nodes", &[format!("*.{peers}"), peers, service]);
    create_tls_secret(&cluster.plane, "clients", &["probe".to_owned()]);
    let values = "--set tls.secretName=nodes,tls.clientSecretName=clients,tokens.enabled=false";
    cluster.helm(values).unwrap();
    cluster.expect_size(3);
    assert_eq!(cluster.cli("get oak").unwrap(), "600\n");
    let anonymous = "env -u TREERING_CERTIFICATE -u TREERING_KEY treering get oak";
    assert_fails(cluster.kubelet.container("treering-0").unwrap().exec(anonymous), "cannot reach");
}

#[test]
#[ignore = "long; needs root and the Kubernetes programs"]
fn stateful_set_follows_the_autoscaler() {
    let mut cluster = Cluster::start();
    let values = "--set autoscaling.enabled=true";
    cluster.helm(values).unwrap();
    cluster.use_generated_token();
    cluster.expect_size(3);
    cluster.write_keys();
    for action in ["get secrets", "patch statefulset/treering", "delete pvc", "list pods"] {
        let account = format!("system:serviceaccount:{NAMESPACE}:treering");
        let mut ask = cluster.plane.command(&format!("kubectl auth can-i {action} --as {account}"));
        assert_eq!(ask.output().unwrap().stdout, b"no\n", "{action}");
    }

    cluster.plane.run("kubectl delete rolebinding treering").unwrap();
    cluster.cli("autoscale on --min 5 --max 5 --grow-delay 1s --shrink-delay 1s").unwrap();
    cluster.run_until("the autoscaler reports the denial", |cluster, _| {
        containing(cluster.cli("autoscale status")?, "permission denied")
    });
    assert_eq!(cluster.replicas(), "3");
    // The upgrade restores the role binding.
    cluster.helm(values).unwrap();
    let fourth_id = cluster.expect_size(5)[3]["id"].clone();

    cluster.helm(values).unwrap();
    assert_fails(cluster.helm(""), "the StatefulSet has 5 pods");
    assert_fails(cluster.plane.run("helm rollback treering 1"), "conflict");
    assert_eq!(cluster.replicas(), "5");

    // A finalizer delays the deletion of one claim, as slow storage would.
    let claim = in_namespace("persistentvolumeclaims/data-treering-3");
    let finalizers = |names: &[&str]| Some(json!({"metadata": {"finalizers": names}}));
    cluster.plane.call("PATCH", &claim, finalizers(&["example.com/slow"])).unwrap();
    cluster.cli("autoscale set --min 3 --max 3").unwrap();
    cluster.run_until("2 pods are gone", |cluster, pods| match pods.len() {
        3 => Ok(()),
        _ => Err(cluster.cli("autoscale status")?),
    });
    cluster.cli("autoscale set --min 4 --max 4").unwrap();
    cluster.run_until("the autoscaler waits for the old claim", |cluster, _| {
        containing(cluster.cli("autoscale status")?, "data-treering-3 of an earlier pod")
    });
    assert_eq!(cluster.replicas(), "3");
    cluster.plane.call("PATCH", &claim, finalizers(&[])).unwrap();
    assert_ne!(cluster.expect_size(4)[3]["id"], fourth_id);
    cluster.expect_keys();
    println!("{}", cluster.cli("autoscale status").unwrap());

    cluster.cli("autoscale off").unwrap();
    cluster.helm("--set replicas=5 --force-conflicts").unwrap();
    cluster.expect_size(5);
}

/// Creates a secret with a new CA, and a certificate for `hosts` that it has signed.
fn create_tls_secret(plane: &ControlPlane, name: &str, hosts: &[String]) {
    let [ca_key, key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
    let mut ca = rcgen::CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, name);
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let params = rcgen::CertificateParams::new(hosts).unwrap();
    let pem = params.signed_by(&key, &rcgen::Issuer::new(ca, ca_key)).unwrap().pem();
    let files = json!({"ca.crt": ca_pem, "tls.crt": pem, "tls.key": key.serialize_pem()});
    let secret = json!({"metadata": {"name": name}, "stringData": files});
    plane.call("POST", &in_namespace("secrets"), Some(secret)).unwrap();
}
