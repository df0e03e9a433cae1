//! The settings of the DynamoDB API.

use super::{EXPOSED, Settings, is_secured};
use clap::Args;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use treering_dataplane::base::error::{Error, Result};

/// The keys of [`PartialDynamoDbSettings`] in a configuration file.
pub(super) const KEYS: [&str; 1] = ["dynamodb-listen"];

/// DynamoDB settings from flags, environment variables or a file.
#[derive(Args, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PartialDynamoDbSettings {
    /// Address to listen on for the DynamoDB API, such as 127.0.0.1:8000. It uses the TLS settings
    /// of the client port, and the access keys in --tokens [default: none]
    #[arg(long, env = "TREERING_DYNAMODB_LISTEN", value_name = "IP:PORT")]
    pub(crate) dynamodb_listen: Option<SocketAddr>,
}

/// The settings of the DynamoDB API.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct DynamoDbSettings {
    /// The address to listen on, or `None` for no port.
    #[serde(rename = "dynamodb-listen", skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
}

impl PartialDynamoDbSettings {
    /// Merges two sets of settings. Values in `self` take precedence over those in `other`.
    pub(crate) fn or(self, other: PartialDynamoDbSettings) -> PartialDynamoDbSettings {
        PartialDynamoDbSettings { dynamodb_listen: self.dynamodb_listen.or(other.dynamodb_listen) }
    }

    pub(crate) fn complete(self) -> DynamoDbSettings {
        DynamoDbSettings { listen: self.dynamodb_listen }
    }
}

impl DynamoDbSettings {
    /// Checks that the port is distinct from those of the node, and as secure as they must be.
    pub(crate) fn check(&self, settings: &Settings) -> Result<()> {
        let Some(address) = self.listen else { return Ok(()) };
        let is_secured = is_secured(settings.tls.as_ref(), settings.tokens.is_some());
        let detail = if !cfg!(feature = "dynamodb") {
            "this program was built without the cargo feature `dynamodb`".to_owned()
        } else if address.port() == 0 || [settings.listen, settings.peer_listen].contains(&address)
        {
            format!("cannot use {address}; choose a port of its own, such as 8000")
        } else if !address.ip().is_loopback() && !settings.insecure && !is_secured {
            format!("listening on {address} {EXPOSED}")
        } else {
            return Ok(());
        };
        Err(Error::setting("dynamodb-listen", detail))
    }
}
