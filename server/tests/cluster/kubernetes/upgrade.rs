//! Tests that upgrades and rollbacks keep a majority of the nodes running, and that a
//! reinstallation keeps the credentials.

use super::container::{RELEASED_IMAGE, released_program};
use super::control_plane::{NAMESPACE, outcome};
use super::kubelet::is_ready;
use super::{BASE_VALUES, Cluster, containing, text};
use serde_json::Value;
use std::collections::HashMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const COMMIT_0_2_0: &str = "210786d5";
const COMMIT_0_3_0: &str = "22ee50a2";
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
        cluster.write_through(&pods);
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

/// Writes to a keyspace while Helm runs.
pub(super) struct Writer {
    keyspace: &'static str,
    attempt_count: usize,
    /// The keys of the acknowledged writes, each with whether a pod was down at the time.
    acknowledged: Vec<(usize, bool)>,
}

impl Writer {
    fn new(keyspace: &'static str) -> Writer {
        Writer { keyspace, attempt_count: 0, acknowledged: Vec::new() }
    }
}

fn is_released(pod: &Value) -> bool {
    pod["spec"]["containers"][0]["image"] == RELEASED_IMAGE
}

/// Returns the checksum and the path of each file below `directory`.
fn checksums(directory: &Path) -> String {
    let script = "find . -type f -exec sha256sum {} + | sort";
    outcome(Command::new("sh").args(["-c", script]).current_dir(directory).output().unwrap())
        .unwrap()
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

    fn install_released_chart(&self, commit: &str) {
        let archive = self.plane.path("released.tar");
        let mut git = Command::new("git");
        git.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        git.args(["archive", commit, "deploy/helm/treering", "--output"]).arg(archive);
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

    /// Lets each writer write a key. The ready pods take turns as the coordinator.
    fn write_through(&mut self, pods: &[Value]) {
        let names: Vec<String> = ready_pods(pods).map(|(_, name)| name).collect();
        for Writer { keyspace, attempt_count: key, acknowledged } in &mut self.writers {
            *key += 1;
            let put =
                format!("treering put --keyspace {keyspace} {key} <{key}> {}", self.token_flag);
            match self.kubelet.container(&names[*key % names.len()]).and_then(|it| it.exec(&put)) {
                Ok(_) => acknowledged.push((*key, names.len() < 3)),
                Err(error) => println!("a write to {keyspace} has failed: {error}"),
            }
        }
    }

    /// Checks that every acknowledged write is readable, and that some had to do without a pod.
    fn expect_writes(&mut self) {
        for index in 0..self.writers.len() {
            let scan = format!("scan --keyspace {}", self.writers[index].keyspace);
            let entries =
                self.run_until("the writes are readable", |cluster, _| cluster.cli(&scan));
            let Writer { keyspace, attempt_count, acknowledged } = &self.writers[index];
            println!("{keyspace}: {} of {attempt_count} writes succeeded", acknowledged.len());
            assert!(acknowledged.iter().any(|(_, was_degraded)| *was_degraded));
            for (key, _) in acknowledged {
                assert!(entries.contains(&format!("<{key}>\n")), "{keyspace} has lost key {key}");
            }
        }
    }

    /// Runs `helm` to return to release 0.3.0, and checks the rollout and the data.
    #[track_caller]
    fn go_back(&mut self, arguments: &str) {
        Upgrade::spawn(self, arguments).finish(self);
        self.expect_size(3);
        for pod in ["treering-0", "treering-1", "treering-2"] {
            let container = self.kubelet.container(pod).unwrap();
            assert_eq!(container.exec("treering --version").unwrap(), "treering 0.3.0\n");
            assert_eq!(container.restart_count, 0, "{}", container.log());
        }
        self.expect_writes();
    }

    /// Runs the `treering upgrade ACTION` that `advice` recommends, with further `flags`. A shell
    /// sets the token as advised, and expands the arguments of `kubectl exec`.
    fn follow(&self, advice: &str, action: &str, flags: &str) -> Result<Value, String> {
        let advice = advice.replace("\\\n", "");
        let line = |part: &str| advice.lines().find(|it| it.contains(part)).expect(&advice);
        let (kubectl, command) = line(&format!("upgrade {action}")).split_once(" -- ").unwrap();
        let script = format!("{}\necho {command} {flags} --json", line("TOKEN="));
        let command = outcome(self.plane.command("sh -c").arg(script).output().unwrap())?;
        let output = self.kubelet.container(kubectl.rsplit(' ').next().unwrap())?.exec(&command)?;
        Ok(serde_json::from_str(&output).unwrap())
    }

    fn credentials(&self) -> [Value; 2] {
        ["tls", "tokens"].map(|it| self.plane.get(&format!("secrets/treering-{it}"))["data"].take())
    }
}

#[test]
#[ignore = "long; needs root and the Kubernetes programs"]
fn released_chart_upgrades_while_a_pod_is_down_and_reinstalls_with_its_credentials() {
    let mut cluster = Cluster::start();
    cluster.install_released_chart(COMMIT_0_2_0);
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

#[test]
#[ignore = "long; needs root, the Kubernetes programs and RELEASED_PROGRAM"]
fn rollback_works_until_finalizing_and_then_stops_at_one_pod() {
    if released_program().is_none() {
        let message = format!("set RELEASED_PROGRAM to the `treering` of commit {COMMIT_0_3_0}");
        assert!(std::env::var_os("CI").is_none(), "{message}");
        return println!("skipped: {message}");
    }
    let mut cluster = Cluster::start();
    cluster.install_released_chart(COMMIT_0_3_0);
    cluster.use_generated_token();
    let ids = |nodes: Vec<Value>| Vec::from_iter(nodes.iter().map(|node| node["id"].clone()));
    let (node_ids, credentials) = (ids(cluster.expect_size(3)), cluster.credentials());
    cluster.cli("keyspace create locks --engine raft").unwrap();
    cluster.writers = vec![Writer::new("default"), Writer::new("locks")];

    let rollback = "rollback treering 1";
    let old_image = "upgrade treering ./chart --reuse-values --set image.tag=0.3.0";
    for way_back in [old_image, rollback] {
        let mut upgrade = Upgrade::start(&mut cluster, BASE_VALUES);
        upgrade.run_until(&mut cluster, "an upgraded pod is ready", |_, pods| {
            pods.iter().any(|pod| is_ready(pod) && !is_released(pod))
        });
        drop(upgrade);
        cluster.go_back(way_back);
    }

    cluster.upgrade("");
    let log = cluster.kubelet.updater_log();
    containing(log.clone(), "rollback treering REVISION").unwrap();
    let status = super::eventually("the status is known", || cluster.follow(&log, "status", ""));
    assert_eq!(status["cluster_version"], 3, "{status}");
    cluster.go_back(rollback);

    cluster.upgrade("");
    let notes = cluster.plane.run("helm get notes treering").unwrap();
    let status = super::eventually("the upgrade is finalized", || {
        cluster.follow(&notes, "finalize", "--yes")
    });
    assert_eq!(status["is_finalized"], true, "{status}");

    let release = cluster.plane.run("helm status treering --output json").unwrap();
    let finalized = serde_json::from_str::<Value>(&release).unwrap()["version"].take();

    // Release 0.3.0 can no longer open the data, and must leave it as it is.
    let shows_cause = |cluster: &Cluster, _: &[Value]| {
        containing(cluster.kubelet.container("treering-2")?.log(), "has format version 4")
    };
    let volume = cluster.kubelet.container("treering-2").unwrap().volume();
    let mut late = Upgrade::spawn(&mut cluster, rollback);
    late.run_until(&mut cluster, "the last pod has stopped", |cluster, _| {
        cluster.kubelet.container("treering-2").is_err()
    });
    let files = checksums(&volume);
    late.expect_pause(&mut cluster, "treering-2");
    let pods = late.poll(&mut cluster);
    assert_eq!(Vec::from_iter(pods.iter().map(is_released)), [false, false, true]);
    shows_cause(&cluster, &pods).unwrap();
    assert_eq!(checksums(&volume), files);
    cluster.expect_writes();
    // An interrupted rollback stays pending, so Helm accepts only another rollback.
    drop(late);
    Upgrade::spawn(&mut cluster, &format!("rollback treering {finalized}")).finish(&mut cluster);

    cluster.plane.run(&format!("helm {rollback}")).unwrap();
    cluster.run_until("the last pod fails again", shows_cause);
    cluster.upgrade("");
    assert_eq!((ids(cluster.expect_size(3)), cluster.credentials()), (node_ids, credentials));
    cluster.expect_writes();
}
