//! The DynamoDB port.
//!
//! | module | purpose |
//! | --- | --- |
//! | `endpoint` | Admits one request, reads its body and passes it to the gateway. |
//! | `connection` | Serves HTTP/1, and closes idle connections. |

mod connection;
mod endpoint;

pub use connection::spawn_server;
pub use endpoint::Endpoint;

/// Returns a random number. Each hasher has its own random key, which costs no system call.
pub fn random() -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ())
}
