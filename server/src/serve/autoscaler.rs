//! Connects the crate `treering-autoscaler` to this node.

use crate::settings::{Config, Settings};
use treering_autoscaler::provisioner::{self, NewNode, Prepared, Template};
use treering_dataplane::base::error::Result;

/// Checks the `provisioner` setting. Local machines inherit this node's settings.
pub(super) fn prepare(config: &Config) -> Result<Prepared> {
    let mut inherited = config.clone();
    inherited.scaling.founders.clear();
    inherited.dynamodb.listen = None;
    let configure = move |NewNode { data, listen, peer_listen, join }| {
        let mut config = inherited.clone();
        config.node = Settings { data, listen, peer_listen, join, replace: None, ..config.node };
        config.to_toml()
    };
    let template = Template {
        program: config.program.clone(),
        ip: config.node.peer_listen.ip(),
        advertise: config.node.advertise.clone(),
        configure: Box::new(configure),
    };
    provisioner::prepare(&config.scaling.provisioner, template)
}
