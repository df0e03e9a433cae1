//! The parts of a StatefulSet that determine its pods, their addresses and their volume claims.

use crate::provisioner::{Inventory, Machine};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ops::Range;

/// The annotation with the peer address that the pods advertise. `{pod}` stands for a pod's name.
const ADDRESS_ANNOTATION: &str = "treering/peer-address";
/// Bounds the size of the inventory.
const REPLICA_COUNT_MAX: u32 = 100_000;

#[derive(Deserialize)]
pub(super) struct StatefulSet {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: String,
    namespace: String,
    resource_version: String,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    replicas: u32,
    #[serde(default)]
    service_name: String,
    #[serde(default)]
    ordinals: Ordinals,
    #[serde(default)]
    volume_claim_templates: Vec<ClaimTemplate>,
}

#[derive(Default, Deserialize)]
struct Ordinals {
    #[serde(default)]
    start: u32,
}

#[derive(Deserialize)]
struct ClaimTemplate {
    metadata: ClaimMetadata,
}

#[derive(Deserialize)]
struct ClaimMetadata {
    name: String,
}

impl StatefulSet {
    pub(super) fn parse(json: &[u8]) -> Result<StatefulSet, String> {
        let set: StatefulSet =
            serde_json::from_slice(json).map_err(|error| format!("invalid response: {error}"))?;
        if set.spec.replicas > REPLICA_COUNT_MAX {
            return Err(format!("it has more than {REPLICA_COUNT_MAX} replicas"));
        }
        match set.metadata.annotations.get(ADDRESS_ANNOTATION) {
            Some(pattern) if !pattern.contains("{pod}") => Err(format!(
                "its annotation {ADDRESS_ANNOTATION} is {pattern:?}; use a pattern with {{pod}}, \
                 such as {{pod}}.peers.default.svc.cluster.local:4201"
            )),
            _ => Ok(set),
        }
    }

    pub(super) fn resource_version(&self) -> &str {
        &self.metadata.resource_version
    }

    pub(super) fn inventory(&self) -> Inventory {
        let machines = self.ordinals().map(|ordinal| self.machine(ordinal)).collect();
        Inventory { machines, next: self.machine(self.ordinals().end) }
    }

    /// Returns the names of the volume claims that `pod` uses.
    pub(super) fn claims(&self, pod: &str) -> Vec<String> {
        let templates = self.spec.volume_claim_templates.iter();
        templates.map(|template| format!("{}-{pod}", template.metadata.name)).collect()
    }

    /// Returns the replica count that adds `pod` and no other, or `None` if it exists.
    pub(super) fn replicas_with(&self, pod: &str) -> Result<Option<u32>, String> {
        let ordinals = self.ordinals();
        match self.ordinal_of(pod)? {
            ordinal if ordinals.contains(&ordinal) => Ok(None),
            ordinal if ordinal == ordinals.end => Ok(Some(self.spec.replicas + 1)),
            _ => Err(format!("cannot add pod {pod}: the next pod is {}", self.pod(ordinals.end))),
        }
    }

    /// Returns the replica count that removes `pod` and no other, or `None` if it does not exist.
    pub(super) fn replicas_without(&self, pod: &str) -> Result<Option<u32>, String> {
        let ordinals = self.ordinals();
        match self.ordinal_of(pod)? {
            ordinal if !ordinals.contains(&ordinal) => Ok(None),
            _ if self.spec.replicas == 1 => Err(format!("cannot remove {pod}, the only pod")),
            ordinal if ordinal + 1 == ordinals.end => Ok(Some(self.spec.replicas - 1)),
            _ => Err(format!(
                "cannot remove pod {pod}: a StatefulSet can lose only its last pod, {}",
                self.pod(ordinals.end - 1)
            )),
        }
    }

    fn ordinals(&self) -> Range<u64> {
        let start = u64::from(self.spec.ordinals.start);
        start..start + u64::from(self.spec.replicas)
    }

    fn pod(&self, ordinal: u64) -> String {
        format!("{}-{ordinal}", self.metadata.name)
    }

    fn ordinal_of(&self, pod: &str) -> Result<u64, String> {
        let ordinal = pod.rsplit_once('-').and_then(|(_, ordinal)| ordinal.parse().ok());
        ordinal.filter(|ordinal| self.pod(*ordinal) == pod).ok_or_else(|| {
            format!("{pod:?} is not the name of a pod of StatefulSet {}", self.metadata.name)
        })
    }

    fn machine(&self, ordinal: u64) -> Machine {
        let (name, service) = (self.pod(ordinal), &self.spec.service_name);
        let peer_address = match self.metadata.annotations.get(ADDRESS_ANNOTATION) {
            Some(pattern) => pattern.replace("{pod}", &name),
            None => format!("{name}.{service}.{}.svc.cluster.local:4201", self.metadata.namespace),
        };
        Machine { name, peer_address }
    }
}
