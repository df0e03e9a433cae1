//! The node processes of a cluster in a temporary directory, including the provisioned ones.

use super::Result;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use treering_launcher::{Process, command, free_address};

const CONFIG_NAME: &str = "treering.toml";

/// Kills all its nodes when it is dropped.
pub(super) struct Processes {
    program: PathBuf,
    directory: TempDir,
    children: Vec<Process>,
    /// The client and peer addresses of the first 3 nodes.
    pub(super) addresses: Vec<[String; 2]>,
}

/// Returns the ID and the configuration file of each node that runs from `directory`.
pub(crate) fn running_in(directory: &Path) -> Vec<(i32, PathBuf)> {
    let directory = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    let describe = |entry: fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let [_, "serve", "--config", config, ""] = line.split('\0').collect::<Vec<_>>()[..] else {
            return None;
        };
        Path::new(config).starts_with(&directory).then(|| (id, PathBuf::from(config)))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(describe).collect()
}

/// Kills the nodes in `directory` whose configuration file `is_chosen`, and waits for their exit.
pub(crate) fn kill_in(directory: &Path, is_chosen: impl Fn(&Path) -> bool) {
    while let Some((id, _)) = running_in(directory).into_iter().find(|it| is_chosen(&it.1)) {
        // SAFETY: `kill` accesses no memory.
        unsafe { libc::kill(id, libc::SIGKILL) };
        std::thread::sleep(Duration::from_millis(10));
    }
}

impl Processes {
    pub(super) fn new(program: PathBuf) -> Result<Processes> {
        let directory = tempfile::Builder::new().prefix("treering-autoscale-").tempdir()?;
        let addresses = (0..3).map(|_| Ok([free_address()?, free_address()?]));
        let addresses = addresses.collect::<Result<_>>()?;
        Ok(Processes { program, directory, children: Vec::new(), addresses })
    }

    /// Starts the first 3 nodes, or restarts them, with a capacity of `cpu_limit` cores each.
    pub(super) fn start_all(&mut self, cpu_limit: f64) -> Result<()> {
        self.stop_all();
        let root = fs::canonicalize(self.directory.path())?;
        let founders: Vec<String> = self.addresses.iter().map(|it| it[1].clone()).collect();
        for (number, [client, peer]) in (1..).zip(self.addresses.clone()) {
            let home = root.join(format!("node-{number}"));
            let (data, provisioner) = (home.join("data"), format!("local:{}", root.display()));
            let config = format!(
                "data = {data:?}\nlisten = {client:?}\npeer-listen = {peer:?}\n\
                 founders = {founders:?}\nmemory = '128MiB'\nthreads = 1\n\
                 cpu-limit = {cpu_limit:.3}\nprovisioner = {provisioner:?}\n"
            );
            fs::create_dir_all(&home)?;
            fs::write(home.join(CONFIG_NAME), config)?;
            self.start(&home.join(CONFIG_NAME))?;
        }
        Ok(())
    }

    pub(super) fn start(&mut self, config: &Path) -> Result<()> {
        let log = File::options().create(true).append(true).open(config.with_file_name("log"))?;
        let mut command = command(&self.program);
        command.args(["serve", "--config"]).arg(config).stdout(log.try_clone()?).stderr(log);
        let child =
            Process::spawn(command).map_err(|error| format!("{:?}: {error}", self.program))?;
        self.children.push(child);
        Ok(())
    }

    /// Kills the node with this peer address with SIGKILL, and returns its configuration file.
    pub(super) fn kill(&self, peer_address: &str) -> Result<PathBuf> {
        let line = format!("peer-listen = {peer_address:?}");
        let mut configs = running_in(self.directory.path()).into_iter().map(|(_, config)| config);
        let config = configs.find(|it| fs::read_to_string(it).is_ok_and(|it| it.contains(&line)));
        let config = config.ok_or_else(|| format!("no node is running at {peer_address}"))?;
        kill_in(self.directory.path(), |other| other == config);
        Ok(config)
    }

    pub(super) fn running_count(&self) -> usize {
        running_in(self.directory.path()).len()
    }

    /// Keeps the directory, for its logs.
    pub(super) fn keep_files(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.directory.path()
    }

    fn stop_all(&mut self) {
        self.children.clear();
        kill_in(self.directory.path(), |_| true);
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.stop_all();
    }
}
