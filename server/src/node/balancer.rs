//! Measures this node's load, and balances tablets by load while it is the metadata leader.

use super::load_sampler::LoadSampler;
use crate::driver::Driver;
use crate::meta::Meta;
use crate::settings::{Scaling, Settings};
use std::sync::Arc;

/// Spawns the background tasks. They hold no strong reference to `driver` between samples.
pub(crate) fn spawn(_meta: &Meta, driver: &Arc<Driver>, settings: &Settings, scaling: &Scaling) {
    tokio::spawn(LoadSampler::new(driver, settings, scaling).run(Arc::downgrade(driver)));
}
