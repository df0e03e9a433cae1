//! The provisioner of a cluster that must not start or stop machines.

use super::{Inventory, Provisioner};

const MESSAGE: &str = "this cluster cannot autoscale, because its provisioner is `none`";

pub(super) struct NoProvisioner;

#[tonic::async_trait]
impl Provisioner for NoProvisioner {
    async fn list(&self) -> Result<Inventory, String> {
        Err(MESSAGE.to_owned())
    }

    async fn add(&self, _: &str) -> Result<(), String> {
        Err(MESSAGE.to_owned())
    }

    async fn remove(&self, _: &str) -> Result<(), String> {
        Err(MESSAGE.to_owned())
    }
}
