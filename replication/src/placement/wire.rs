//! A compact binary encoding of a [`Placement`].
//!
//! ```text
//! offset   field      contents
//! 0        magic      "TRPL"
//! 4        version    u16 = 1
//! 6        replicas   u16 = N
//! 8        tablets    u32 = T
//! 12       nodes      u32 = M
//! 16       node ids   M x u64, ascending
//!          lists      T x N x u16, indices into the node ids
//!          checksum   u64, XXH3-64
//! ```
//!
//! All integers are little-endian, and the checksum covers everything before it. Storing indices
//! instead of ids reduces a placement of 4096 tablets x 3 replicas from 96 KiB to 24 KiB.
//!
//! The encoding is canonical: the ids are ascending, every id is used, and there are no trailing
//! bytes. Equal placements therefore have equal bytes and can be compared by checksum.
//!
//! The decoder treats its input as untrusted. It allocates at most a few times the input size, and
//! returns [`Error::Malformed`] for anything that the encoder does not produce.

use super::map::Placement;
use super::zones::{NODE_COUNT_MAX, REPLICA_COUNT_MAX};
use crate::base::error::{Error, Result};
use crate::base::ids::NodeId;
use crate::base::token::Tablets;
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: [u8; 4] = *b"TRPL";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 8;

/// A node's index must fit in a `u16`.
const _: () = assert!(NODE_COUNT_MAX <= 1 << 16);

fn malformed(detail: impl Into<String>) -> Error {
    Error::malformed("placement", detail)
}

impl Placement {
    /// Encodes the placement.
    ///
    /// ```
    /// use treering_replication::base::{ids::NodeId, token::Tablets};
    /// use treering_replication::placement::Placement;
    ///
    /// let lists = [1, 2, 2, 3].map(NodeId).to_vec();
    /// let placement = Placement::from_lists(Tablets::new(2)?, 2, lists)?;
    /// let mut bytes = placement.encode()?;
    /// assert_eq!(Placement::decode(&bytes)?, placement);
    /// bytes[20] ^= 1;
    /// assert!(Placement::decode(&bytes).is_err());
    /// # Ok::<(), treering_replication::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidSetting`] if the placement uses more than 65536 nodes, which is possible
    /// only through [`Placement::from_lists`].
    pub fn encode(&self) -> Result<Vec<u8>> {
        let nodes = self.nodes();
        if nodes.len() > 1 << 16 {
            let detail =
                format!("the placement uses {} nodes; at most 65536 can be encoded", nodes.len());
            return Err(Error::invalid_setting("nodes", detail));
        }
        let width = usize::from(self.replica_count());
        let list_bytes = self.tablets().count() as usize * width * 2;
        let length = HEADER_BYTES + nodes.len() * 8 + list_bytes + CHECKSUM_BYTES;
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.replica_count().to_le_bytes());
        bytes.extend_from_slice(&self.tablets().count().to_le_bytes());
        bytes.extend_from_slice(&(nodes.len() as u32).to_le_bytes());
        for node in &nodes {
            bytes.extend_from_slice(&node.0.to_le_bytes());
        }
        let indices: HashMap<NodeId, u16> = nodes.iter().copied().zip(0..=u16::MAX).collect();
        for (_, list) in self.lists() {
            for node in list {
                bytes.extend_from_slice(&indices[node].to_le_bytes());
            }
        }
        let checksum = xxh3_64(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        Ok(bytes)
    }

    /// Decodes the output of [`Placement::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`] for any other input, including a newer format version.
    pub fn decode(bytes: &[u8]) -> Result<Placement> {
        let Some((body, checksum)) = bytes.split_last_chunk::<CHECKSUM_BYTES>() else {
            return Err(malformed(format!("truncated at {} bytes", bytes.len())));
        };
        let Some((header, mut rest)) = body.split_at_checked(HEADER_BYTES) else {
            return Err(malformed(format!("truncated at {} bytes", bytes.len())));
        };
        let u16_at = |offset: usize| u16::from_le_bytes([header[offset], header[offset + 1]]);
        let u32_at =
            |offset: usize| u32::from(u16_at(offset)) | u32::from(u16_at(offset + 2)) << 16;
        if header[..4] != MAGIC {
            return Err(malformed("bad magic number"));
        }
        if u16_at(4) != VERSION {
            let detail = format!(
                "unsupported format version {}, expected {VERSION}; upgrade this node",
                u16_at(4)
            );
            return Err(malformed(detail));
        }
        if u64::from_le_bytes(*checksum) != xxh3_64(body) {
            return Err(malformed("checksum mismatch; fetch the placement again from a peer"));
        }
        let replica_count = u16_at(6);
        let tablets = Tablets::new(u32_at(8)).map_err(|error| malformed(error.to_string()))?;
        let node_count = u32_at(12);
        if replica_count == 0 || replica_count > REPLICA_COUNT_MAX || node_count > 1 << 16 {
            let detail =
                format!("counts out of range: {replica_count} replicas on {node_count} nodes");
            return Err(malformed(detail));
        }
        let replica_total = u64::from(tablets.count()) * u64::from(replica_count);
        if rest.len() as u64 != u64::from(node_count) * 8 + replica_total * 2 {
            return Err(malformed(format!(
                "the length of {} bytes does not match {node_count} nodes and {replica_total} \
                 replicas",
                bytes.len()
            )));
        }
        let nodes = take_nodes(&mut rest, node_count as usize)?;
        let replicas = decode_lists(rest, &nodes)?;
        Placement::from_lists(tablets, replica_count, replicas)
            .map_err(|error| malformed(error.to_string()))
    }
}

/// Decodes `count` node ids from the front of `rest`, which must be long enough.
fn take_nodes(rest: &mut &[u8], count: usize) -> Result<Vec<NodeId>> {
    let (ids, tail) = rest.split_at(count * 8);
    *rest = tail;
    let (ids, _) = ids.as_chunks::<8>();
    let nodes: Vec<NodeId> = ids.iter().map(|id| NodeId(u64::from_le_bytes(*id))).collect();
    if nodes.windows(2).any(|pair| pair[0] >= pair[1]) {
        return Err(malformed("node ids are not in ascending order"));
    }
    Ok(nodes)
}

/// Decodes the replica lists, mapping each index to its node id.
fn decode_lists(bytes: &[u8], nodes: &[NodeId]) -> Result<Vec<NodeId>> {
    let (indices, _) = bytes.as_chunks::<2>();
    let mut used = vec![false; nodes.len()];
    let mut replicas = Vec::with_capacity(indices.len());
    for index in indices {
        let index = usize::from(u16::from_le_bytes(*index));
        let Some(&node) = nodes.get(index) else {
            return Err(malformed(format!(
                "node index {index} is out of range for {} nodes",
                nodes.len()
            )));
        };
        used[index] = true;
        replicas.push(node);
    }
    if let Some(unused_index) = used.iter().position(|used| !used) {
        return Err(malformed(format!(
            "node {} is listed but holds no replica",
            nodes[unused_index].0
        )));
    }
    Ok(replicas)
}
