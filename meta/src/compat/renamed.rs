//! The former names of renamed methods.

use crate::group::handle::Meta;
use crate::state::Address;
use bytes::Bytes;
use treering_dataplane::base::wire::peer::{ProposeRequest, ProposeResponse, RaftRequest};

#[doc(hidden)]
impl Meta {
    pub fn is_led(&self) -> bool {
        self.has_leader()
    }

    pub async fn found(&self, address: &Address) -> Result<(), String> {
        self.bootstrap(address).await
    }

    pub async fn take_proposal(&self, request: &ProposeRequest) -> Option<ProposeResponse> {
        self.handle_proposal(request).await
    }

    pub async fn take_raft(&self, request: RaftRequest) -> Option<Bytes> {
        self.handle_raft(request).await
    }

    pub async fn keep_voters(self) {
        self.maintain_voters().await
    }
}
