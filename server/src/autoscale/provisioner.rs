//! The sources of machines for the autoscaler.

mod exec;
pub(crate) mod kubernetes;
mod local;
mod none;

pub(crate) use treering_replication::autoscale::{Inventory, Machine};

use crate::settings::{Scaling, Settings};
use treering_dataplane::base::error::{Error, Result as SetupResult};
use treering_meta::Meta;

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

/// Completes a provisioner once the node has joined its cluster.
pub(crate) type Prepared = Box<dyn FnOnce(&Meta) -> Box<dyn Provisioner> + Send>;

/// Checks the `provisioner` setting, without calling the provisioner or changing any file.
pub(crate) fn prepare(settings: &Settings, scaling: &Scaling) -> SetupResult<Prepared> {
    let opened = match scaling.provisioner.split_once(':') {
        Some(("kubernetes", target)) => kubernetes::open(target),
        Some(("exec", path)) => exec::open(path),
        None if scaling.provisioner == "none" => Ok(Box::new(none::NoProvisioner) as _),
        // `PartialScaling::complete` accepts only `local` besides these.
        other => {
            let root = other.map(|(_, directory)| directory.into());
            let (settings, scaling) = (settings.clone(), scaling.clone());
            return Ok(Box::new(|meta| local::open(root, settings, scaling, meta)));
        }
    };
    let provisioner = opened.map_err(|detail| Error::setting("provisioner", detail))?;
    Ok(Box::new(|_| provisioner))
}
