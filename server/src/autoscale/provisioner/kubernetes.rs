//! The provisioner that resizes a Kubernetes StatefulSet.

use super::Provisioner;

/// Creates the provisioner for `target`, which is `NAMESPACE/STATEFULSET`. Makes no API call.
pub(crate) fn open(_target: &str) -> Result<Box<dyn Provisioner>, String> {
    Err("not implemented yet".to_owned())
}
