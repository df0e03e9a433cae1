//! The provisioner that runs an operator's program with `list`, `add NAME` or `remove NAME`.

use super::{Inventory, Provisioner};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

/// Further output is discarded.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// How long to wait for the end of the output after the program has exited. A daemon that it has
/// started may keep the pipes open.
const OUTPUT_GRACE: Duration = Duration::from_secs(1);
/// The longest machine name or address.
const NAME_BYTES_MAX: usize = 259;

struct Exec {
    path: PathBuf,
}

/// Creates the provisioner for the program at `path`.
pub(super) fn open(path: &str) -> Result<Box<dyn Provisioner>, String> {
    let to_message = |error| format!("cannot use the program {path:?}: {error}");
    let metadata = std::fs::metadata(path).map_err(to_message)?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o111 == 0 {
        return Err(format!("{path:?} is not an executable file; check the path and its mode"));
    }
    Ok(Box::new(Exec { path: std::path::absolute(path).map_err(to_message)? }))
}

/// A running program. Cancelling the call kills it together with its children.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.0.id() {
            // SAFETY: `kill` accesses no memory. The child has not been reaped, so the process
            // group with its ID is still the one that `Exec::run` created.
            unsafe { libc::kill(-(id as i32), libc::SIGKILL) };
        }
    }
}

async fn collect(pipe: Option<impl AsyncRead + Unpin>, output: &mut Vec<u8>) {
    let (Some(mut pipe), mut buffer) = (pipe, vec![0; 8192]) else { return };
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        output.extend_from_slice(&buffer[..length.min(OUTPUT_BYTES_MAX - output.len())]);
    }
}

impl Exec {
    /// Runs the program, and returns its standard output.
    async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let to_message = |error| format!("cannot run {}: {error}", self.path.display());
        let mut command = Command::new(&self.path);
        command.args(arguments).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut group = ProcessGroup(command.spawn().map_err(to_message)?);
        let pipes = (group.0.stdout.take(), group.0.stderr.take());
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let reading =
            async { tokio::join!(collect(pipes.0, &mut stdout), collect(pipes.1, &mut stderr)) };
        let exiting = async {
            // The second `wait` below returns the same result.
            let _ = group.0.wait().await;
            tokio::time::sleep(OUTPUT_GRACE).await;
        };
        tokio::select! { _ = reading => {}, () = exiting => {} }
        let status = group.0.wait().await.map_err(to_message)?;
        if status.success() {
            return Ok(stdout);
        }
        let stderr = String::from_utf8_lossy(&stderr);
        let line = stderr.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no message");
        Err(format!("{} ({status})", String::from_iter(line.chars().take(300))))
    }
}

fn parse_inventory(output: &[u8]) -> Result<Inventory, String> {
    let inventory: Inventory = serde_json::from_slice(output)
        .map_err(|error| format!("its output is not a valid list of machines: {error}"))?;
    let is_valid = |text: &String| {
        (1..=NAME_BYTES_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let machines = inventory.machines.iter().chain([&inventory.next]);
    if !machines.flat_map(|machine| [&machine.name, &machine.peer_address]).all(is_valid) {
        return Err(format!(
            "each name and address must be 1 to {NAME_BYTES_MAX} printable ASCII characters, \
             without spaces"
        ));
    }
    Ok(inventory)
}

#[tonic::async_trait]
impl Provisioner for Exec {
    async fn list(&self) -> Result<Inventory, String> {
        parse_inventory(&self.run(&["list"]).await?)
    }

    async fn add(&self, name: &str) -> Result<(), String> {
        self.run(&["add", name]).await.map(drop)
    }

    async fn remove(&self, name: &str) -> Result<(), String> {
        self.run(&["remove", name]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_lists_are_rejected() {
        let list = |name: &str| {
            let next = serde_json::json!({"name": name, "peer_address": "db4:4201"});
            let output = serde_json::json!({"machines": [], "next": next}).to_string();
            parse_inventory(output.as_bytes())
        };
        assert_eq!(list("db4").unwrap().next.name, "db4");
        for name in ["", "a b", "a\n", &"a".repeat(260)] {
            assert!(list(name).unwrap_err().contains("printable"));
        }
        assert!(parse_inventory(b"{}").unwrap_err().contains("missing field `machines`"));
    }
}
