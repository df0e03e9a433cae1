//! The sources of machines for the autoscaler.

mod exec;
mod kubernetes;
mod local;
mod none;

pub use local::{NewNode, Template};
pub use treering_replication::autoscale::{Inventory, Machine};

use treering_dataplane::base::error::{Error, Result as SetupResult};
use treering_meta::Meta;

/// Creates and destroys machines. Every call is idempotent, and may be cancelled at any point.
/// Errors are messages for the operator.
#[tonic::async_trait]
pub trait Provisioner: Send + Sync {
    /// Lists the machines.
    async fn list(&self) -> Result<Inventory, String>;

    /// Starts the machine `name`, whose node then joins the cluster. Succeeds if it exists.
    async fn add(&self, name: &str) -> Result<(), String>;

    /// Releases the machine `name` and its disk. Succeeds if it does not exist.
    async fn remove(&self, name: &str) -> Result<(), String>;
}

/// Completes a provisioner once the node has joined its cluster.
pub type Prepared = Box<dyn FnOnce(&Meta) -> Box<dyn Provisioner> + Send + Sync>;

/// Checks the `provisioner` setting, without calling the provisioner or changing any file. Only
/// the local provisioner uses `template`.
pub fn prepare(setting: &str, template: Template) -> SetupResult<Prepared> {
    let opened = match setting.split_once(':') {
        Some(("kubernetes", target)) => kubernetes::open(target),
        Some(("exec", path)) => exec::open(path),
        None if setting == "none" => Ok(Box::new(none::NoProvisioner) as _),
        // The settings accept only `local` besides these.
        other => {
            let root = other.map(|(_, directory)| directory.into());
            return Ok(Box::new(|meta| local::open(root, template, meta)));
        }
    };
    let provisioner = opened.map_err(|detail| Error::setting("provisioner", detail))?;
    Ok(Box::new(|_| provisioner))
}
