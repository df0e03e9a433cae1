//! The sources of machines for the autoscaler.

pub(crate) mod kubernetes;

/// A machine that runs, or is about to run, one node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Machine {
    /// The provisioner's name for the machine.
    pub(crate) name: String,
    /// The peer address (`HOST:PORT`) that the machine's node advertises.
    pub(crate) peer_address: String,
}

/// The machines of a provisioner.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Inventory {
    /// The existing machines, oldest first. Only the last one can be removed.
    pub(crate) machines: Vec<Machine>,
    /// The machine that can be added next.
    pub(crate) next: Machine,
}

/// Creates and destroys machines. Every call is idempotent, and may be cancelled at any point.
/// Errors are messages for the operator.
#[tonic::async_trait]
pub(crate) trait Provisioner: Send + Sync {
    /// Lists the machines.
    async fn list(&self) -> Result<Inventory, String>;

    /// Starts the machine `name`, whose node then joins the cluster. Succeeds if it exists.
    async fn add(&self, name: &str) -> Result<(), String>;

    /// Releases the machine `name` and its disk. Succeeds if it does not exist.
    async fn remove(&self, name: &str) -> Result<(), String>;
}
