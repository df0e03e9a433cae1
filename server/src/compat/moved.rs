//! The released paths of items that are now in other crates.

pub mod driver {
    pub use treering_dataplane::driver::{
        DIRECT_BYTES_MAX, Driver, Get, Reaction, ResponseCallback,
    };
}

pub mod meta {
    pub use treering_dataplane::keyspace_names::{DEFAULT_KEYSPACE, keyspace_name};
    pub use treering_meta::{
        Address, Change, Meta, MetaError, MetaState, Outcome, TypeConfig, default_settings,
        default_settings as usual_settings,
    };
}

pub mod net {
    pub mod accept {
        pub use treering_dataplane::net::accept::{
            Connection, Connections, SocketSender, SocketSender as Deal, accept, listen,
            spawn_receiver, spawn_receiver as take,
        };
    }
    pub mod dial {
        pub use treering_dataplane::net::dial::Dialer;
    }
    pub mod hello {}
    pub mod links {
        pub use treering_dataplane::net::links::{
            CLUSTER_HEADER, Links, NODE_HEADER, TARGET_HEADER, Transport,
        };
    }
    pub mod tls {
        pub use treering_dataplane::net::tls::{Callers, Certificates};
    }
    pub mod tokens {
        pub use treering_dataplane::net::tokens::{Denial, Grant, Right, Tokens, hash};
    }
}
