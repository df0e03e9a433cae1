//! The error for a request that covers several tablets.

use super::RequestError;
use crate::base::token::Token;
use crate::cluster::Keyspace;

impl Keyspace {
    /// Returns the error for a request with two tokens in different tablets. It is retryable only
    /// if a split has separated them.
    #[cold]
    pub(crate) fn too_wide(&self, low: Token, high: Token) -> RequestError {
        let first = self.first_tablets();
        match first.of(low) == first.of(high) {
            true => RequestError::Split,
            false => RequestError::invalid("all keys of a request must be in one tablet"),
        }
    }
}
