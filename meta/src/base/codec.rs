//! The encoding of metadata, on disk and between nodes.

/// Encodes a value as JSON, the format of the metadata log on disk and between nodes. The field and
/// variant names of the encoded types are therefore part of that format.
pub fn encode<T: serde::Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("metadata types serialize to JSON")
}

/// Decodes the output of [`encode`]. Returns `None` if `bytes` is not a valid `T`.
pub fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}
