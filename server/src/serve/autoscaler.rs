//! Connects the crate `treering-autoscaler` to this node.

use crate::settings::{Scaling, Settings};
use treering_autoscaler::provisioner::{self, NewNode, Prepared, Template};
use treering_dataplane::base::error::Result;

/// Checks the `provisioner` setting. Local machines inherit this node's settings.
pub(super) fn prepare(settings: &Settings, scaling: &Scaling) -> Result<Prepared> {
    let (own, mut inherited) = (settings.clone(), scaling.clone());
    inherited.founders.clear();
    inherited.dynamodb_listen = None;
    let configure = move |NewNode { data, listen, peer_listen, join }| {
        let settings = Settings { data, listen, peer_listen, join, replace: None, ..own.clone() };
        let text = toml::to_string(&settings).and_then(|it| Ok(it + &toml::to_string(&inherited)?));
        text.map_err(|error| error.to_string())
    };
    let template = Template {
        program: scaling.program.clone(),
        ip: settings.peer_listen.ip(),
        advertise: settings.advertise.clone(),
        configure: Box::new(configure),
    };
    provisioner::prepare(&scaling.provisioner, template)
}
