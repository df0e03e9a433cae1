//! The provisioner that runs each node as a `treering serve` process on this machine.
//!
//! The processes outlive the node that started them. Their state is in a directory that every node
//! of the cluster can find, so any later leader manages them:
//!
//! ```text
//! ROOT/CLUSTER_ID/lock             locked during each call
//!                 slots.json       the machines and their ports
//!                 local-1/         treering.toml, log and data/
//!                 released.log     the log of the last released machine
//! ```
//!
//! Names are never reused, so a late call from a deposed leader cannot hit a newer machine.

mod process;

use super::{Inventory, Machine, Provisioner};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use treering_dataplane::base::directory::{create_private, replace_file};
use treering_meta::{Meta, MetaState};

/// These ports are below Linux's ephemeral range, so outgoing connections do not take them.
const PORTS: Range<u16> = 20_000..32_000;
/// The most seeds in the configuration of a new node.
const SEED_COUNT_MAX: usize = 8;
/// A node has this many polls to exit after SIGTERM, before it gets SIGKILL.
const EXIT_POLL_COUNT: u32 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The properties of this node that new nodes inherit.
pub struct Template {
    /// The `treering` binary, or `None` if another program embeds this node.
    pub program: Option<PathBuf>,
    /// The IP address to listen on.
    pub ip: IpAddr,
    /// The host name or IP address that other nodes use.
    pub advertise: String,
    /// Returns the text of a new node's configuration file.
    pub configure: Box<dyn Fn(NewNode) -> Result<String, String> + Send + Sync>,
}

/// The settings in which a new node differs from its [`Template`].
pub struct NewNode {
    pub data: PathBuf,
    pub listen: SocketAddr,
    pub peer_listen: SocketAddr,
    pub join: Vec<String>,
}

/// A machine's number and its client port. The peer port is the next one.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct Slot {
    number: u64,
    port: u16,
}

impl Slot {
    fn name(self) -> String {
        format!("local-{}", self.number)
    }
}

/// The contents of `slots.json`.
#[derive(Default, Deserialize, Serialize)]
struct Slots {
    machines: Vec<Slot>,
    /// The reservation for the next machine.
    next: Option<Slot>,
    last_number: u64,
}

/// The locked directory of a cluster's machines.
struct Directory {
    path: PathBuf,
    slots: Slots,
    lock: File,
}

fn at(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

impl Directory {
    async fn lock(path: &Path) -> Result<Directory, String> {
        create_private(path).map_err(at(path))?;
        let path = fs::canonicalize(path).map_err(at(path))?;
        let lock = File::create(path.join("lock")).map_err(at(&path))?;
        while let Err(error) = flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            if error.kind() != ErrorKind::WouldBlock {
                return Err(at(&path)(error.into()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let file = path.join("slots.json");
        let slots = match fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Slots::default()),
            text => text.and_then(|text| Ok(serde_json::from_str(&text)?)),
        };
        let slots = slots.map_err(at(&file))?;
        Ok(Directory { path, slots, lock })
    }

    async fn save(&self) -> Result<(), String> {
        let (bytes, path) = (treering_meta::encode(&self.slots), self.path.join("slots.json"));
        // The duplicate keeps the lock until the write ends, even if the call is cancelled.
        let lock = self.lock.try_clone().map_err(at(&path))?;
        run_blocking(move || {
            let _lock = lock;
            replace_file(&path, &bytes).map_err(at(&path))
        })
        .await
    }

    fn config_path(&self, slot: Slot) -> PathBuf {
        self.path.join(slot.name()).join("treering.toml")
    }
}

async fn run_blocking(
    work: impl FnOnce() -> Result<(), String> + Send + 'static,
) -> Result<(), String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

struct Local {
    /// The parent of the cluster's directory, or `None` if there is no default.
    root: Option<PathBuf>,
    cluster: u64,
    state: watch::Receiver<Arc<MetaState>>,
    template: Template,
}

/// Creates the provisioner. `root` defaults to `treering` in the user's XDG state directory.
pub(super) fn open(root: Option<PathBuf>, template: Template, meta: &Meta) -> Box<dyn Provisioner> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
    let state_home =
        variable("XDG_STATE_HOME").or(variable("HOME").map(|it| it.join(".local/state")));
    let root = root.or(state_home.map(|home| home.join("treering")));
    Box::new(Local { root, cluster: meta.cluster(), state: meta.watch(), template })
}

impl Local {
    async fn lock(&self) -> Result<Directory, String> {
        if !self.template.ip.is_loopback() {
            return Err("the local provisioner serves only clusters on a loopback address; set \
                `provisioner` on every node"
                .to_owned());
        }
        let root =
            self.root.as_ref().ok_or("HOME is not set; use --provisioner local:DIRECTORY")?;
        Directory::lock(&root.join(format!("{:016x}", self.cluster))).await
    }

    fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.template.ip, port)
    }

    fn machine(&self, slot: Slot) -> Machine {
        let peer_address = format!("{}:{}", self.template.advertise, slot.port + 1);
        Machine { name: slot.name(), peer_address }
    }

    fn is_free(&self, slots: &Slots, port: u16) -> bool {
        slots.machines.iter().all(|slot| slot.port != port)
            && [port, port + 1].iter().all(|port| TcpListener::bind(self.address(*port)).is_ok())
    }

    /// Writes the configuration file of a machine.
    fn configure(&self, directory: &Directory, slot: Slot) -> Result<(), String> {
        let home = directory.path.join(slot.name());
        let state = self.state.borrow().clone();
        let seeds = state.addresses.values().map(|address| address.peer.clone());
        let text = (self.template.configure)(NewNode {
            data: home.join("data"),
            listen: self.address(slot.port),
            peer_listen: self.address(slot.port + 1),
            join: seeds.take(SEED_COUNT_MAX).collect(),
        });
        let text = text.map_err(|error| format!("cannot write the configuration: {error}"))?;
        let written = create_private(&home);
        written.and_then(|()| fs::write(directory.config_path(slot), text)).map_err(at(&home))
    }
}

#[tonic::async_trait]
impl Provisioner for Local {
    async fn list(&self) -> Result<Inventory, String> {
        let mut directory = self.lock().await?;
        let slots = &mut directory.slots;
        let next = match slots.next.filter(|next| self.is_free(slots, next.port)) {
            Some(next) => next,
            None => {
                // Clusters start their search at different ports.
                let (ports, seed) =
                    (PORTS.step_by(2), self.cluster.wrapping_add(slots.last_number));
                let (count, skipped) = (ports.len(), seed as usize % ports.len());
                let mut ports = ports.cycle().skip(skipped).take(count);
                let port = ports.find(|port| self.is_free(slots, *port));
                let port = port.ok_or_else(|| format!("no ports in {PORTS:?} are free"))?;
                slots.last_number += 1;
                let next = Slot { number: slots.last_number, port };
                slots.next = Some(next);
                directory.save().await?;
                next
            }
        };
        let machines = directory.slots.machines.iter().map(|slot| self.machine(*slot)).collect();
        Ok(Inventory { machines, next: self.machine(next) })
    }

    async fn add(&self, name: &str) -> Result<(), String> {
        let program = self.template.program.as_ref();
        let program = program.ok_or("the local provisioner works only in `treering serve`")?;
        let mut directory = self.lock().await?;
        if let Some(slot) = directory.slots.next.take_if(|next| next.name() == name) {
            directory.slots.machines.push(slot);
            directory.save().await?;
        }
        let slot = directory.slots.machines.iter().find(|slot| slot.name() == name);
        let slot = *slot
            .ok_or("its port reservation has expired; run `treering autoscale off`, then `on`")?;
        let config = directory.config_path(slot);
        if process::find(&config)?.is_empty() {
            self.configure(&directory, slot)?;
            process::start(program, &config).map_err(at(program))?;
        }
        Ok(())
    }

    async fn remove(&self, name: &str) -> Result<(), String> {
        let mut directory = self.lock().await?;
        directory.slots.next.take_if(|next| next.name() == name);
        if let Some(index) = directory.slots.machines.iter().position(|slot| slot.name() == name) {
            let slot = directory.slots.machines.remove(index);
            let config = directory.config_path(slot);
            for poll_count in 0.. {
                let processes = process::find(&config)?;
                if processes.is_empty() {
                    break;
                }
                let signal =
                    if poll_count < EXIT_POLL_COUNT { libc::SIGTERM } else { libc::SIGKILL };
                processes.iter().for_each(|process| process.signal(signal));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let home = directory.path.join(name);
            // The log explains a node that never joined. It is missing if the node never started.
            let _ = fs::rename(home.join("log"), directory.path.join("released.log"));
            run_blocking(move || match fs::remove_dir_all(&home) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(at(&home)(error)),
                _ => Ok(()),
            })
            .await?;
        }
        directory.save().await
    }
}
