//! Intentionally empty. See `[patch.crates-io]` in the manifest of the workspace.
