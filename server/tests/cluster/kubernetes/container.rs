//! A local process that stands in for the container of a pod.
//!
//! It gets the pod's command, environment, user and volumes, in a root directory that it cannot
//! write to and in the network namespace of its machine. The host's `/usr` replaces the image.
//! The tag of the image selects the `treering` program.

use super::control_plane::{API_PORT, ControlPlane, in_namespace, outcome, print_tail};
use super::{items, text};
use crate::network::Machine;
use crate::node::PROGRAM;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use tempfile::TempDir;

/// The mounts exist only in the process's own mount namespace.
const ENTER_SCRIPT: &str = r#"set -e
root=$1 program=$2 volume=$3 volume_path=$4 user=$5
shift 5
mount --bind -o ro /usr "$root/usr"
mount --bind -o ro "$program" "$root/opt/treering"
mount --bind /dev/null "$root/dev/null"
mount -t proc proc "$root/proc"
[ -z "$volume" ] || mount --bind "$volume" "$root$volume_path"
exec chroot --userspec="$user" "$root" "$@""#;

/// The image that holds [`released_program`]. All others hold the program of this build.
pub(super) const RELEASED_IMAGE: &str = "treering:0.3.0";

/// Returns the `treering` of release 0.3.0, if `RELEASED_PROGRAM` names it.
pub(super) fn released_program() -> Option<PathBuf> {
    let path = std::env::var_os("RELEASED_PROGRAM")?;
    Some(fs::canonicalize(path).expect("RELEASED_PROGRAM must name a file"))
}

pub(super) struct Container {
    pub(super) name: String,
    pub(super) restart_count: u32,
    spec: Value,
    machine: Machine,
    root: TempDir,
    environment: Vec<(String, String)>,
    /// The directory of the claimed volume, and its path in the container. Empty without a claim.
    volume: [String; 2],
    user: String,
    process: Option<Child>,
}

impl Container {
    /// Prepares the container of `pod`. The directories of persistent volumes are in `volumes`.
    pub(super) fn new(
        plane: &ControlPlane,
        pod: &Value,
        machine: &Machine,
        volumes: &Path,
    ) -> Container {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name.trim_start_matches('/'));
        fs::set_permissions(&root, Permissions::from_mode(0o755)).unwrap();
        for directory in ["usr", "opt", "dev", "proc", "etc", "etc/alternatives"] {
            fs::create_dir(path(directory)).unwrap();
        }
        for link in ["bin", "lib", "lib64"] {
            symlink(format!("usr/{link}"), path(link)).unwrap();
        }
        symlink(fs::canonicalize("/usr/bin/awk").unwrap(), path("etc/alternatives/awk")).unwrap();
        for (file, contents) in [
            ("opt/treering", ""),
            ("dev/null", ""),
            ("etc/nsswitch.conf", "hosts: files\n"),
            ("etc/host.conf", "multi on\n"),
        ] {
            fs::write(path(file), contents).unwrap();
        }
        let (spec, security) = (&pod["spec"]["containers"][0], &pod["spec"]["securityContext"]);
        let group = security["fsGroup"].as_u64().map(|group| group as u32);
        let mut claimed = None;
        for mount in items(&spec["volumeMounts"]) {
            let directory = path(text(&mount["mountPath"]));
            fs::create_dir_all(&directory).unwrap();
            let volume = items(&pod["spec"]["volumes"]).find(|it| it["name"] == mount["name"]);
            let volume = volume.unwrap();
            if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
                let claim = plane.get(&format!("persistentvolumeclaims/{claim}"));
                let source = volumes.join(text(&claim["spec"]["volumeName"]));
                fs::create_dir_all(&source).unwrap();
                chown(&source, None, group).unwrap();
                fs::set_permissions(&source, Permissions::from_mode(0o2775)).unwrap();
                claimed = Some([source.display().to_string(), text(&mount["mountPath"]).into()]);
                continue;
            }
            if volume["emptyDir"].is_object() {
                fs::set_permissions(&directory, Permissions::from_mode(0o777)).unwrap();
                continue;
            }
            let mode = volume["secret"]["defaultMode"].as_u64().unwrap_or(0o644) as u32;
            for (name, contents) in volume_files(plane, pod, volume) {
                let file = directory.join(name);
                fs::write(&file, contents).unwrap();
                chown(&file, None, group).unwrap();
                fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            }
        }
        Container {
            name: text(&pod["metadata"]["name"]).to_owned(),
            restart_count: 0,
            spec: spec.clone(),
            machine: machine.clone(),
            environment: environment(plane, pod),
            volume: claimed.unwrap_or_default(),
            user: format!("{}:{}", security["runAsUser"], security["runAsGroup"]),
            root,
            process: None,
        }
    }

    /// Returns the directory of the claimed volume, which outlives the container.
    pub(super) fn volume(&self) -> PathBuf {
        PathBuf::from(&self.volume[0])
    }

    pub(super) fn set_hosts(&self, hosts: &str) {
        let [new, path] = ["etc/hosts.new", "etc/hosts"].map(|name| self.root.path().join(name));
        fs::write(&new, hosts).unwrap();
        fs::rename(new, path).unwrap();
    }

    fn command<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Command {
        let is_released = self.spec["image"] == RELEASED_IMAGE;
        let program = if is_released { released_program().unwrap() } else { PROGRAM.into() };
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.machine.namespace, "unshare", "--mount"]);
        command.args(["sh", "-c", ENTER_SCRIPT, "sh"]).arg(self.root.path()).arg(program);
        command.args(&self.volume).arg(&self.user).args(arguments).stdin(Stdio::null());
        command.env_clear().env("PATH", "/opt:/usr/sbin:/usr/bin");
        command.envs(self.environment.iter().cloned());
        command
    }

    /// Returns the exit status of the process, if it has exited.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.try_wait().unwrap()
    }

    /// Starts the process, or restarts it if it has exited.
    pub(super) fn ensure_running(&mut self) {
        if let Some(process) = &mut self.process {
            if process.try_wait().unwrap().is_none() {
                return;
            }
            self.restart_count += 1;
        }
        let path = self.root.path().join(&self.name);
        let log = File::options().create(true).append(true).open(path).unwrap();
        let mut command =
            self.command(items(&self.spec["command"]).chain(items(&self.spec["args"])).map(text));
        self.process = Some(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    /// Stops the process with SIGTERM, and waits until it has exited.
    pub(super) fn terminate(&mut self) {
        if let Some(mut process) = self.process.take()
            && process.try_wait().unwrap().is_none()
        {
            assert!(Command::new("kill").arg(process.id().to_string()).status().unwrap().success());
            process.wait().unwrap();
        }
    }

    /// Runs a command in the container, like `kubectl exec`.
    pub(super) fn exec(&self, line: &str) -> Result<String, String> {
        outcome(self.command(line.split_whitespace()).output().unwrap())
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.root.path().join(&self.name)).unwrap_or_default()
    }

    /// Runs one of the container's probes, such as `readinessProbe`. An absent probe passes.
    pub(super) fn passes(&self, plane: &ControlPlane, probe: &str) -> bool {
        let probe = &self.spec[probe];
        if probe.is_null() {
            return true;
        }
        let timeout = format!("{}", probe["timeoutSeconds"]);
        let get = &probe["httpGet"];
        let mut command = if get.is_null() {
            let arguments = items(&probe["exec"]["command"]).map(text);
            self.command(["timeout", &timeout].into_iter().chain(arguments))
        } else {
            let port = items(&self.spec["ports"]).find(|port| port["name"] == get["port"]).unwrap();
            // The kubelet does not verify the certificate either.
            plane.command(&format!(
                "curl --fail --insecure --max-time {timeout} {}://{}:{}{}",
                text(&get["scheme"]),
                self.machine.address,
                port["containerPort"],
                text(&get["path"])
            ))
        };
        command.output().unwrap().status.success()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // An error here would only hide the test's own result.
            let _ = process.kill().and_then(|()| process.wait());
        }
        if std::thread::panicking() {
            print_tail(&self.root.path().join(&self.name));
        }
    }
}

/// Returns the files of a secret volume, or of the volume that holds the service account's token.
fn volume_files(plane: &ControlPlane, pod: &Value, volume: &Value) -> Vec<(String, Vec<u8>)> {
    let Some(secret) = volume["secret"]["secretName"].as_str() else {
        assert!(volume["projected"].is_object(), "unsupported volume {volume}");
        let account = text(&pod["spec"]["serviceAccountName"]);
        let path = in_namespace(&format!("serviceaccounts/{account}/token"));
        let issued = plane.call("POST", &path, Some(json!({"spec": {}}))).unwrap();
        let token = text(&issued["status"]["token"]).into();
        let ca = fs::read(plane.path("ca.crt")).unwrap();
        return vec![("token".to_owned(), token), ("ca.crt".to_owned(), ca)];
    };
    let data = &plane.get(&format!("secrets/{secret}"))["data"];
    let file = |name: &str, key: &str| {
        (name.to_owned(), BASE64_STANDARD.decode(text(&data[key])).unwrap())
    };
    match volume["secret"]["items"].as_array() {
        Some(items) => items.iter().map(|it| file(text(&it["path"]), text(&it["key"]))).collect(),
        None => data.as_object().unwrap().keys().map(|key| file(key, key)).collect(),
    }
}

/// Resolves the container's variables as the kubelet does, with the downward API and `$(NAME)`.
fn environment(plane: &ControlPlane, pod: &Value) -> Vec<(String, String)> {
    let container = &pod["spec"]["containers"][0];
    let mut variables = vec![
        ("KUBERNETES_SERVICE_HOST".to_owned(), plane.machine.address.clone()),
        ("KUBERNETES_SERVICE_PORT".to_owned(), API_PORT.to_string()),
    ];
    for variable in items(&container["env"]) {
        let source = &variable["valueFrom"];
        let value = match (variable["value"].as_str(), source["fieldRef"]["fieldPath"].as_str()) {
            (Some(value), _) => variables.iter().fold(value.to_owned(), |value, (name, known)| {
                value.replace(&format!("$({name})"), known)
            }),
            (_, Some("metadata.name")) => text(&pod["metadata"]["name"]).to_owned(),
            (_, Some(path)) => {
                let label = path.strip_prefix("metadata.labels['").unwrap().trim_end_matches("']");
                pod["metadata"]["labels"][label].as_str().unwrap_or_default().to_owned()
            }
            (None, None) => {
                let expected = json!({"resource": "requests.cpu", "divisor": "1m"});
                assert_eq!(source["resourceFieldRef"], expected, "unsupported variable");
                let cores = text(&container["resources"]["requests"]["cpu"]);
                cores.strip_suffix('m').map_or_else(|| format!("{cores}000"), str::to_owned)
            }
        };
        variables.push((text(&variable["name"]).to_owned(), value));
    }
    variables
}
