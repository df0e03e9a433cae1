//! Tests that upgrades keep a majority of the nodes running, and that a reinstallation keeps the
//! credentials.

use super::control_plane::{NAMESPACE, outcome};
use super::kubelet::is_ready;
use super::{BASE_VALUES, Cluster, containing, text};
use serde_json::Value;
use std::collections::HashMap;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The commit of release 0.2.0.
const RELEASE: &str = "210786d5";
const MIN_READY: Duration = Duration::from_secs(10);
/// Longer than the updater needs to evict a pod, if it wrongly decides to.
const OBSERVATION: Duration = Duration::from_secs(20);

/// An upgrade or a rollback that Helm waits for. It checks every state of the pods that it sees.
struct Upgrade {
    helm: Child,
    /// The ready pods by UID, each with its name and a time before it became ready. The time is
    /// `None` for a pod that was ready from the start.
    ready: HashMap<String, (String, Option<Instant>)>,
    /// The start of the previous poll.
    polled: Instant,
}

impl Upgrade {
    fn start(cluster: &mut Cluster, values: &str) -> Upgrade {
        Upgrade::spawn(cluster, &format!("upgrade treering ./chart {values}"))
    }

    fn spawn(cluster: &mut Cluster, arguments: &str) -> Upgrade {
        let polled = Instant::now();
        let pods = cluster.kubelet.sync(&cluster.plane);
        let ready = ready_pods(&pods).map(|(uid, name)| (uid, (name, None))).collect();
        let line = format!("helm {arguments} --wait --timeout 10m");
        let helm = cluster.plane.command(&line).stdout(Stdio::null()).spawn().unwrap();
        Upgrade { helm, ready, polled }
    }

    /// Runs the pods once and returns them. Panics if a ready pod was deleted while another was
    /// down, or had been ready for less than [`MIN_READY`].
    fn poll(&mut self, cluster: &mut Cluster) -> Vec<Value> {
        // A pod that is first listed as ready now was reported so during the previous poll.
        let previous_poll = std::mem::replace(&mut self.polled, Instant::now());
        let pods = cluster.kubelet.sync(&cluster.plane);
        let ready: HashMap<String, String> = ready_pods(&pods).collect();
        let lost: Vec<_> = self.ready.extract_if(|uid, _| !ready.contains_key(uid)).collect();
        for (uid, name) in ready {
            self.ready.entry(uid).or_insert((name, Some(previous_poll)));
        }
        for (uid, (name, _)) in lost {
            let is_kept = |pod: &Value| {
                pod["metadata"]["uid"] == uid && pod["metadata"]["deletionTimestamp"].is_null()
            };
            if pods.iter().any(is_kept) {
                continue;
            }
            let other_count = cluster.replicas().parse::<usize>().unwrap() - 1;
            assert_eq!(self.ready.len(), other_count, "{name} was deleted while another was down");
            for (other, since) in self.ready.values() {
                let has_caught_up = since.is_none_or(|since| since.elapsed() >= MIN_READY);
                assert!(has_caught_up, "{name} was deleted too soon after {other} became ready");
            }
        }
        pods
    }

    #[track_caller]
    fn run_until(
        &mut self,
        cluster: &mut Cluster,
        description: &str,
        probe: impl Fn(&Cluster, &[Value]) -> bool,
    ) {
        super::eventually(description, || {
            let pods = self.poll(cluster);
            assert_eq!(self.helm.try_wait().unwrap(), None, "Helm has returned too early");
            probe(cluster, &pods).then_some(()).ok_or_else(|| cluster.kubelet.updater_log())
        });
    }

    /// Waits until the updater waits for `pod`, and checks that the rollout stays stopped.
    #[track_caller]
    fn expect_pause(&mut self, cluster: &mut Cluster, pod: &str) {
        let message = format!("waiting for unready pods: {pod}\n");
        self.run_until(cluster, &format!("the updater waits for {pod}"), |cluster, _| {
            cluster.kubelet.updater_log().ends_with(&message)
        });
        let start = Instant::now();
        self.run_until(cluster, "the pause has lasted", |_, _| start.elapsed() > OBSERVATION);
    }

    /// Waits for Helm to succeed, and checks that all pods are updated and ready by then.
    #[track_caller]
    fn finish(mut self, cluster: &mut Cluster) {
        let status = super::eventually("the upgrade is complete", || {
            self.poll(cluster);
            self.helm.try_wait().unwrap().ok_or_else(|| cluster.kubelet.updater_log())
        });
        assert!(status.success());
        let query = "kubectl get statefulset treering -o jsonpath={.status.updateRevision}";
        let revision = cluster.plane.run(query).unwrap();
        for pod in self.poll(cluster) {
            assert_eq!(pod["metadata"]["labels"]["controller-revision-hash"], revision);
            assert!(is_ready(&pod), "{pod}");
        }
    }
}

impl Drop for Upgrade {
    fn drop(&mut self) {
        // SIGTERM makes Helm record the upgrade as failed, so that another one can follow. An error
        // here would only hide the test's own result.
        if let Ok(None) = self.helm.try_wait() {
            let _ = Command::new("kill").arg(self.helm.id().to_string()).status();
            let _ = self.helm.wait();
        }
    }
}

/// Returns the UID and the name of each ready pod.
fn ready_pods(pods: &[Value]) -> impl Iterator<Item = (String, String)> {
    let field = |pod: &Value, name: &str| text(&pod["metadata"][name]).to_owned();
    pods.iter().filter(|pod| is_ready(pod)).map(move |pod| (field(pod, "uid"), field(pod, "name")))
}

impl Cluster {
    /// Upgrades the release, and checks the rollout.
    #[track_caller]
    pub(super) fn upgrade(&mut self, values: &str) {
        Upgrade::start(self, &format!("{BASE_VALUES} {values}")).finish(self);
    }

    fn install_released_chart(&self) {
        let archive = self.plane.path("released.tar");
        let mut git = Command::new("git");
        git.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        git.args(["archive", RELEASE, "deploy/helm/treering", "--output"]).arg(archive);
        outcome(git.output().unwrap()).unwrap();
        self.plane.run("tar --extract --file released.tar").unwrap();
        let install = format!("helm install treering ./deploy/helm/treering {BASE_VALUES}");
        self.plane.run(&install).unwrap();
    }

    /// Upgrades `count` pods to a revision that cannot start, and checks that only 1 is affected.
    fn break_last_pod(&mut self, count: usize) {
        let values = format!("{BASE_VALUES} --set replicas={count},extraArgs={{--no-such-flag}}");
        let last_pod = format!("treering-{}", count - 1);
        Upgrade::start(self, &values).expect_pause(self, &last_pod);
        containing(self.kubelet.container(&last_pod).unwrap().log(), "--no-such-flag").unwrap();
    }

    fn expect_ready_count(&mut self, count: usize) {
        self.run_until(&format!("{count} pods are ready"), |_, pods| {
            let ready_count = ready_pods(pods).count();
            (ready_count == count).then_some(()).ok_or(format!("{ready_count} are ready"))
        });
    }

    fn credentials(&self) -> [Value; 2] {
        ["tls", "tokens"].map(|it| self.plane.get(&format!("secrets/treering-{it}"))["data"].take())
    }
}

#[test]
#[ignore = "long; needs root and the Kubernetes programs"]
fn released_chart_upgrades_while_a_pod_is_down_and_reinstalls_with_its_credentials() {
    let mut cluster = Cluster::start();
    cluster.install_released_chart();
    cluster.use_generated_token();
    cluster.expect_size(3);
    cluster.write_keys();
    let credentials = cluster.credentials();

    cluster.kubelet.down.insert("treering-0");
    cluster.expect_ready_count(2);
    let values = "--reuse-values --set podAnnotations.revision=second";
    let mut upgrade = Upgrade::start(&mut cluster, values);
    upgrade.expect_pause(&mut cluster, "treering-0");
    cluster.expect_keys();

    // The lowest pod fails again while the last one starts. A later failure could be reported only
    // after the next eviction.
    cluster.kubelet.down.clear();
    upgrade.run_until(&mut cluster, "the last pod is updated", |_, pods| {
        let is_updated = |pod: &Value| pod["metadata"]["annotations"]["revision"] == "second";
        pods.len() == 3 && is_updated(&pods[2])
    });
    cluster.kubelet.down.insert("treering-0");
    upgrade.expect_pause(&mut cluster, "treering-0");
    cluster.kubelet.down.clear();
    upgrade.finish(&mut cluster);
    assert_eq!(cluster.credentials(), credentials);
    let accounts = cluster.plane.run("kubectl get serviceaccounts,roles,rolebindings").unwrap();
    assert!(!accounts.contains("strategy"), "the hook's permissions remain:\n{accounts}");

    // All nodes stop, and start together.
    cluster.plane.run("helm uninstall treering").unwrap();
    cluster.run_until("the pods are gone", |_, pods| {
        pods.is_empty().then_some(()).ok_or_else(String::new)
    });
    cluster.helm("").unwrap();
    assert_eq!(cluster.credentials(), credentials);
    cluster.expect_size(3);
    cluster.expect_keys();
}

#[test]
#[ignore = "long; needs root and the Kubernetes programs"]
fn broken_revision_stops_at_one_pod_and_can_be_repaired() {
    let mut cluster = Cluster::start();
    cluster.helm("--set replicas=1").unwrap();
    cluster.use_generated_token();
    cluster.expect_ready_count(1);
    for action in ["get secrets", "patch statefulset/treering", "delete pods", "create pods"] {
        let account = format!("system:serviceaccount:{NAMESPACE}:treering-updater");
        let mut ask = cluster.plane.command(&format!("kubectl auth can-i {action} --as {account}"));
        assert_eq!(ask.output().unwrap().stdout, b"no\n", "{action}");
    }

    cluster.break_last_pod(1);
    Upgrade::spawn(&mut cluster, "rollback treering 1").finish(&mut cluster);

    cluster.plane.run("kubectl rollout restart statefulset/treering").unwrap();
    cluster.run_until("the pod has restarted without Helm", |cluster, pods| {
        let annotation = "kubectl.kubernetes.io/restartedAt";
        let is_restarted = |pod: &Value| pod["metadata"]["annotations"][annotation].is_string();
        pods.iter().any(is_restarted).then_some(()).ok_or_else(|| cluster.kubelet.updater_log())
    });
    cluster.expect_ready_count(1);

    cluster.upgrade("--set replicas=3");
    cluster.break_last_pod(3);
    cluster.upgrade("");
    cluster.expect_size(3);
}
