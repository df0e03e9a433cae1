//! The provisioner that resizes a Kubernetes StatefulSet.
//!
//! A machine is a pod. A StatefulSet can only gain the next ordinal or lose its highest one, so
//! both verbs change the replica count by 1. The update carries the `resourceVersion` that the
//! decision was based on, so a concurrent change is never overwritten.
//!
//! The service account needs `get` on the StatefulSet, `update` on its `scale` subresource, and
//! `get` on persistent volume claims. The StatefulSet's retention policy deletes the claims.

mod api;
mod stateful_set;
#[cfg(test)]
mod tests;

use super::{Inventory, Provisioner};
use api::{Api, ApiError};
use serde_json::json;
use stateful_set::StatefulSet;
use std::time::Duration;

/// The number of attempts of an update. It also conflicts with the controller's status updates.
const UPDATE_ATTEMPT_COUNT: u32 = 8;
const UPDATE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates the provisioner for `target`, which is `NAMESPACE/STATEFULSET`. Makes no API call.
pub(super) fn open(target: &str) -> Result<Box<dyn Provisioner>, String> {
    Ok(Box::new(Kubernetes::new(target, |name| std::env::var(name).ok())?))
}

struct Kubernetes {
    api: Api,
    namespace: String,
    name: String,
}

#[derive(Clone, Copy)]
enum Verb {
    Add,
    Remove,
}

impl Kubernetes {
    fn new(target: &str, environment: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let names = target.split_once('/');
        let Some((namespace, name)) = names.filter(|it| is_name(it.0) && is_name(it.1)) else {
            return Err(format!(
                "{target:?} is not NAMESPACE/STATEFULSET; use two Kubernetes names, such as \
                 default/treering"
            ));
        };
        let api = Api::in_cluster(environment)?;
        Ok(Kubernetes { api, namespace: namespace.to_owned(), name: name.to_owned() })
    }

    fn path(&self) -> String {
        format!("/apis/apps/v1/namespaces/{}/statefulsets/{}", self.namespace, self.name)
    }

    async fn read(&self) -> Result<StatefulSet, String> {
        let failed = |cause: String| {
            format!("cannot read StatefulSet {}/{}: {cause}", self.namespace, self.name)
        };
        let body = self.api.get(&self.path()).await.map_err(|error| failed(error.to_string()))?;
        StatefulSet::parse(&body).map_err(failed)
    }

    async fn change(&self, verb: Verb, pod: &str) -> Result<(), String> {
        let mut attempt = 1;
        loop {
            let set = self.read().await?;
            let replicas = match verb {
                Verb::Add => set.replicas_with(pod)?,
                Verb::Remove => set.replicas_without(pod)?,
            };
            let Some(replicas) = replicas else { return Ok(()) };
            if let Verb::Add = verb {
                self.check_no_claims(&set, pod).await?;
            }
            let (name, namespace, version) = (&self.name, &self.namespace, set.resource_version());
            let scale = json!({
                "apiVersion": "autoscaling/v1",
                "kind": "Scale",
                "metadata": {"name": name, "namespace": namespace, "resourceVersion": version},
                "spec": {"replicas": replicas},
            });
            match self.api.put(&format!("{}/scale", self.path()), &scale).await {
                Ok(()) => return Ok(()),
                Err(ApiError::Conflict(_)) if attempt < UPDATE_ATTEMPT_COUNT => attempt += 1,
                Err(error) => {
                    return Err(format!(
                        "cannot scale StatefulSet {namespace}/{name} to {replicas}: {error}"
                    ));
                }
            }
            tokio::time::sleep(UPDATE_RETRY_DELAY).await;
        }
    }

    /// Checks that a new `pod` would get empty volumes. An old claim holds the identity of a
    /// removed node, which can never start again.
    async fn check_no_claims(&self, set: &StatefulSet, pod: &str) -> Result<(), String> {
        let namespace = &self.namespace;
        for claim in set.claims(pod) {
            let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}");
            match self.api.get(&path).await {
                Err(ApiError::NotFound(_)) => {}
                Err(error) => return Err(format!("cannot read volume claim {claim}: {error}")),
                Ok(_) => {
                    return Err(format!(
                        "volume claim {claim} of an earlier pod still exists; if Kubernetes does \
                         not delete it shortly and its node has been removed, run `kubectl delete \
                         pvc {claim} --namespace {namespace}`"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Provisioner for Kubernetes {
    async fn list(&self) -> Result<Inventory, String> {
        Ok(self.read().await?.inventory())
    }

    async fn add(&self, name: &str) -> Result<(), String> {
        self.change(Verb::Add, name).await
    }

    async fn remove(&self, name: &str) -> Result<(), String> {
        self.change(Verb::Remove, name).await
    }
}

/// Returns true if `text` can be the name of a Kubernetes object, and so a segment of a URL path.
fn is_name(text: &str) -> bool {
    let is_alphanumeric = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
    text.len() <= 253
        && text.starts_with(is_alphanumeric)
        && text.chars().all(|it| is_alphanumeric(it) || it == '-' || it == '.')
}
