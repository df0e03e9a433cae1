//! A real Kubernetes control plane in a network namespace without a route to the outside.

use crate::network::Machine;
use serde_json::Value;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

pub(super) const NAMESPACE: &str = "shop";
pub(super) const API_PORT: u16 = 6443;
const ADMIN_TOKEN: &str = "token-of-the-test";
const PROGRAMS: &str =
    "etcd kube-apiserver kube-controller-manager kube-scheduler kubectl helm curl ip unshare";
const CONTROLLERS: &str = "statefulset,garbagecollector,pvc-protection,persistentvolume-binder,\
    serviceaccount,disruption,endpointslice,deployment,replicaset,job";

/// etcd, the API server, the controller manager and the scheduler. They are killed on drop.
pub(super) struct ControlPlane {
    pub(super) machine: Machine,
    directory: TempDir,
    processes: Vec<Child>,
}

/// Panics unless all programs that these tests need are on `PATH`.
pub(super) fn require_programs() {
    let path = std::env::var_os("PATH").unwrap();
    let exists = |name: &&str| std::env::split_paths(&path).any(|it| it.join(name).exists());
    let missing: Vec<&str> = PROGRAMS.split(' ').filter(|name| !exists(name)).collect();
    assert!(
        missing.is_empty(),
        "not on PATH: {missing:?}; the Kubernetes programs are in the conda-forge packages \
         kubernetes-server, kubernetes-client, kubernetes-helm and etcd"
    );
}

/// Returns the stdout of a command that has succeeded, or else its stderr.
pub(super) fn outcome(output: Output) -> Result<String, String> {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

impl ControlPlane {
    pub(super) fn start(machine: &Machine) -> ControlPlane {
        let directory = tempfile::tempdir().unwrap();
        let mut plane = ControlPlane { machine: machine.clone(), directory, processes: Vec::new() };
        plane.write_credentials();
        let address = &machine.address;
        let gate = "PodTopologyLabelsAdmission";
        let has_gate = plane.run("kube-apiserver --help").unwrap().contains(gate);
        let gates = if has_gate { format!("--feature-gates={gate}=true") } else { String::new() };
        plane.spawn("etcd --data-dir=etcd");
        plane.spawn(&format!(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address={address} \
             --advertise-address={address} --secure-port={API_PORT} --tls-cert-file=ca.crt \
             --tls-private-key-file=api.key --token-auth-file=tokens.csv --anonymous-auth=false \
             --authorization-mode=RBAC --service-account-issuer=test \
             --service-account-key-file=accounts.pub \
             --service-account-signing-key-file=accounts.key \
             --service-cluster-ip-range=10.10.0.0/24 \
             --disable-admission-plugins=TaintNodesByCondition {gates}"
        ));
        super::eventually("the API server is ready", || {
            for process in &mut plane.processes {
                assert_eq!(process.try_wait().unwrap(), None, "etcd or the API server has exited");
            }
            plane.call("GET", "/readyz", None).map(drop)
        });
        let common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0";
        plane.spawn(&format!("kube-controller-manager {common} --controllers={CONTROLLERS}"));
        plane.spawn(&format!("kube-scheduler {common}"));
        plane
    }

    fn write_credentials(&self) {
        let server = rcgen::generate_simple_self_signed([self.machine.address.clone()]).unwrap();
        let accounts = rcgen::KeyPair::generate().unwrap();
        let kubeconfig = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {
                "server": self.url(""), "certificate-authority": self.path("ca.crt"),
            }}],
            "users": [{"name": "test", "user": {"token": ADMIN_TOKEN}}],
            "contexts": [{"name": "test", "context": {
                "cluster": "test", "user": "test", "namespace": NAMESPACE,
            }}],
        });
        for (name, contents) in [
            ("ca.crt", server.cert.pem()),
            ("api.key", server.signing_key.serialize_pem()),
            ("accounts.key", accounts.serialize_pem()),
            ("accounts.pub", accounts.public_key_pem()),
            ("tokens.csv", format!("{ADMIN_TOKEN},admin,admin,system:masters\n")),
            ("kubeconfig", kubeconfig.to_string()),
        ] {
            std::fs::write(self.path(name), contents).unwrap();
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn url(&self, path: &str) -> String {
        format!("https://{}:{API_PORT}{path}", self.machine.address)
    }

    /// Returns a command in the control plane's namespace. It sees none of the user's
    /// configuration, so it can reach no other cluster.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.machine.namespace]).args(line.split_whitespace());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.env("HOME", self.directory.path()).env("KUBECONFIG", self.path("kubeconfig"));
        command.current_dir(&self.directory).stdin(Stdio::null());
        command
    }

    fn spawn(&mut self, line: &str) {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let mut command = self.command(line);
        self.processes.push(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
    }

    /// Runs `kubectl` or `helm`. The arguments in `line` are separated by spaces.
    pub(super) fn run(&self, line: &str) -> Result<String, String> {
        outcome(self.command(line).output().unwrap())
    }

    /// Calls the API as the administrator, at a fraction of the cost of `kubectl`.
    pub(super) fn call(
        &self,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, String> {
        let mut curl = self.command("curl --silent --show-error --fail-with-body --cacert ca.crt");
        curl.args(["--max-time", "60", "--oauth2-bearer", ADMIN_TOKEN, "--request", method]);
        if let Some(body) = body {
            let subtype = if method == "PATCH" { "merge-patch+json" } else { "json" };
            curl.args(["--header", &format!("Content-Type: application/{subtype}")]);
            curl.args(["--data-binary", &body.to_string()]);
        }
        let output = curl.arg(self.url(path)).output().unwrap();
        let body = String::from_utf8_lossy(&output.stdout).into_owned();
        match outcome(output) {
            Ok(_) => Ok(serde_json::from_str(&body).unwrap_or_default()),
            Err(error) => Err(format!("{method} {path}: {error}{body}")),
        }
    }

    /// Returns an object or a list of the core API group, such as `pods`, in [`NAMESPACE`].
    pub(super) fn get(&self, resource: &str) -> Value {
        self.call("GET", &in_namespace(resource), None).unwrap()
    }
}

/// Returns the path of a resource of the core API group in [`NAMESPACE`].
pub(super) fn in_namespace(resource: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/{resource}")
}

/// Prints the end of a log, to explain a failed test.
pub(super) fn print_tail(path: &std::path::Path) {
    let log = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    println!("== {}\n{}", path.display(), lines[lines.len().saturating_sub(20)..].join("\n"));
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // An error here would only hide the test's own result.
            let _ = process.kill().and_then(|()| process.wait());
        }
        if std::thread::panicking() {
            print_tail(&self.path("log"));
        }
    }
}
