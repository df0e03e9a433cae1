//! The settings of a node: parsing, validation and defaults.
//!
//! Flags take precedence over environment variables, which take precedence over the configuration
//! file. [`PartialSettings`] holds the values that were specified, and
//! [`PartialSettings::complete`] turns them into validated [`Settings`]. [`Config`] adds the
//! settings for scaling, the DynamoDB API and the archive.

mod archive;
mod config;
mod dynamodb;
pub(crate) mod log_filter;
mod memory;
mod scaling;

use clap::Args;
use serde::{Deserialize, Serialize};
use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use tonic::codegen::http::uri::Authority;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::net::dial::Dialer;
use treering_lsm::base::options::MEMORY_LIMIT_MIN;
use treering_replication::placement::WEIGHT_MAX;

pub use archive::ArchiveSettings;
pub use config::Config;
pub use dynamodb::DynamoDbSettings;
pub(crate) use memory::available_memory_bytes;
pub use scaling::{MoveBandwidth, ScalingSettings};
pub(crate) use {archive::PartialArchiveSettings, config::PartialConfig};
pub(crate) use {dynamodb::PartialDynamoDbSettings, scaling::PartialScalingSettings};

// Former names, kept so that existing programs still compile.
#[doc(hidden)]
pub use self::PartialSettings as Given;
#[doc(hidden)]
pub use crate::compat::scaling::{PartialScaling, Scaling};

const EXPOSED: &str = "exposes the node to the network; configure TLS with tokens or client \
    certificates, or pass --insecure if the network is trusted";

/// Settings from flags, environment variables or a file, before validation and defaults.
#[derive(Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct PartialSettings {
    /// Data directory; created with mode 0700 if it does not exist [default: treering-data]
    #[arg(long, env = "TREERING_DATA", value_name = "DIRECTORY")]
    pub data: Option<PathBuf>,
    /// Address to listen on for clients, metrics and health checks [default: 127.0.0.1:4200]
    #[arg(long, env = "TREERING_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Address to listen on for other nodes [default: the --listen address, with the next port]
    #[arg(long, env = "TREERING_PEER_LISTEN", value_name = "IP:PORT")]
    pub peer_listen: Option<SocketAddr>,
    /// Host name or IP address, without a port, that other nodes and clients use to reach this
    /// node. Required if --listen is a wildcard address [default: the IP address of --listen]
    #[arg(long, env = "TREERING_ADVERTISE", value_name = "HOST")]
    pub advertise: Option<String>,
    /// Peer addresses of nodes in the cluster to join, comma-separated. Without it and --founders,
    /// a node with an empty data directory starts a new cluster
    #[arg(long, env = "TREERING_JOIN", value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// ID of a permanently dead node to replace. Requires --join or --founders, and an empty data
    /// directory
    #[arg(long, value_name = "NODE")]
    pub replace: Option<u64>,
    /// Cluster name; used only when starting a new cluster [default: treering]
    #[arg(long, env = "TREERING_CLUSTER", value_name = "NAME")]
    pub cluster: Option<String>,
    /// Datacenter of this node, for replica placement. Used only when the node first joins; change
    /// it later with `treering node set-location` [default: dc1]
    #[arg(long, env = "TREERING_DATACENTER", value_name = "NAME")]
    pub datacenter: Option<String>,
    /// Rack of this node; the replicas of a tablet are spread across racks. Used only when the node
    /// first joins; change it later with `treering node set-location` [default: rack1]
    #[arg(long, env = "TREERING_RACK", value_name = "NAME")]
    pub rack: Option<String>,
    /// This node's share of the data relative to the other nodes, from 0 to 1000000. Used only when
    /// the node first joins; change it later with `treering node set-weight` [default: 100]
    #[arg(long, env = "TREERING_WEIGHT", value_name = "NUMBER")]
    pub weight: Option<u32>,
    /// Memory budget of the process, for caches, memtables and request buffers: a whole number of
    /// B, KiB, MiB, GiB or TiB, such as 2GiB, and at least 4MiB. KB, MB, GB and TB also mean powers
    /// of 1024. From 256MiB up, peak RSS stays within 1.5 times this value [default: 25% of
    /// physical memory or of the cgroup limit, whichever is lower]
    #[arg(long, env = "TREERING_MEMORY", value_name = "SIZE")]
    pub memory: Option<String>,
    /// Number of threads that serve connections and tablets [default: one per CPU core]
    #[arg(long, env = "TREERING_THREADS", value_name = "NUMBER")]
    pub threads: Option<usize>,
    /// Certificate of this node (PEM); enables TLS on the client and peer ports. It needs the
    /// serverAuth and clientAuth usages. Requires --tls-key and --tls-peer-ca
    #[arg(long, env = "TREERING_TLS_CERTIFICATE", value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,
    /// Private key (PEM) of --tls-certificate
    #[arg(long, env = "TREERING_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// CA certificates (PEM) for verifying other nodes, which authenticate with mutual TLS
    #[arg(long, env = "TREERING_TLS_PEER_CA", value_name = "FILE")]
    pub tls_peer_ca: Option<PathBuf>,
    /// Additional certificate name that identifies cluster nodes. Every node certificate must
    /// include it, and no client certificate may. Required with --tls-client-ca
    #[arg(long, env = "TREERING_TLS_PEER_NAME", value_name = "NAME")]
    pub tls_peer_name: Option<String>,
    /// CA certificates (PEM) for verifying clients. If set, every client must present a certificate
    #[arg(long, env = "TREERING_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// File of access tokens and their permissions, generated with `treering token`. Without it,
    /// every client has full access
    #[arg(long, env = "TREERING_TOKENS", value_name = "FILE")]
    pub tokens: Option<PathBuf>,
    /// Allow listening on a non-loopback address without TLS and client authentication. Any host
    /// that can connect may then read and write all data [default: false]
    #[arg(long, env = "TREERING_INSECURE", num_args = 0..=1, default_missing_value = "true")]
    pub insecure: Option<bool>,
    /// Log filter: a level (off, error, warn, info, debug, trace) and MODULE=LEVEL overrides,
    /// comma-separated [default: info,openraft=error]
    #[arg(long, env = "TREERING_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Write the log as JSON, one object per line [default: false]
    #[arg(long, env = "TREERING_LOG_JSON", num_args = 0..=1, default_missing_value = "true")]
    pub log_json: Option<bool>,
}

/// The validated settings of a node, with defaults filled in.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Settings {
    /// The data directory.
    pub data: PathBuf,
    /// The address to listen on for clients.
    pub listen: SocketAddr,
    /// The address to listen on for other nodes.
    pub peer_listen: SocketAddr,
    /// The host name or IP address that other nodes and clients use to reach this node.
    pub advertise: String,
    /// The peer addresses of the seed nodes.
    pub join: Vec<String>,
    /// The ID of the dead node that this node replaces when it joins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace: Option<u64>,
    /// The cluster name, used only when starting a new cluster.
    pub cluster: String,
    /// The datacenter that the node joins with.
    pub datacenter: String,
    /// The rack that the node joins with.
    pub rack: String,
    /// The weight that the node joins with: its share of the data relative to other nodes.
    pub weight: u32,
    /// The memory budget of the process, in bytes.
    #[serde(serialize_with = "with_unit")]
    pub memory: u64,
    /// The number of threads that serve connections, which is also the number of tablet shards.
    pub threads: usize,
    /// The TLS settings, or `None` for plaintext connections.
    #[serde(flatten)]
    pub tls: Option<Tls>,
    /// The file of access tokens, or `None` if clients need no token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens: Option<PathBuf>,
    /// Whether the node may listen on non-loopback addresses without TLS and client authentication.
    pub insecure: bool,
    /// The log filter, in the syntax of `tracing_subscriber::filter::Targets`.
    pub log: String,
    /// Whether the log is written as JSON.
    pub log_json: bool,
}

/// The TLS settings of a node. All files are in PEM format.
#[derive(Clone, Debug, Serialize)]
pub struct Tls {
    /// The node's certificate.
    #[serde(rename = "tls-certificate")]
    pub certificate: PathBuf,
    /// The private key of the node's certificate.
    #[serde(rename = "tls-key")]
    pub key: PathBuf,
    /// The CA certificates for verifying other nodes.
    #[serde(rename = "tls-peer-ca")]
    pub peer_ca: PathBuf,
    /// A name that every node certificate must include, to distinguish nodes from clients.
    #[serde(rename = "tls-peer-name", skip_serializing_if = "Option::is_none")]
    pub peer_name: Option<String>,
    /// The CA certificates for verifying clients, or `None` if clients need no certificate.
    #[serde(rename = "tls-client-ca", skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<PathBuf>,
}

impl PartialSettings {
    /// Reads settings from a TOML file.
    pub fn read(path: &Path) -> Result<PartialSettings> {
        treering_dataplane::base::toml_file::parse(
            path,
            &treering_dataplane::net::dial::read(path)?,
        )
    }

    /// Merges two sets of settings. Values in `self` take precedence over those in `other`.
    pub fn or(self, other: PartialSettings) -> PartialSettings {
        PartialSettings {
            data: self.data.or(other.data),
            listen: self.listen.or(other.listen),
            peer_listen: self.peer_listen.or(other.peer_listen),
            advertise: self.advertise.or(other.advertise),
            join: self.join.or(other.join),
            replace: self.replace.or(other.replace),
            cluster: self.cluster.or(other.cluster),
            datacenter: self.datacenter.or(other.datacenter),
            rack: self.rack.or(other.rack),
            weight: self.weight.or(other.weight),
            memory: self.memory.or(other.memory),
            threads: self.threads.or(other.threads),
            tls_certificate: self.tls_certificate.or(other.tls_certificate),
            tls_key: self.tls_key.or(other.tls_key),
            tls_peer_ca: self.tls_peer_ca.or(other.tls_peer_ca),
            tls_peer_name: self.tls_peer_name.or(other.tls_peer_name),
            tls_client_ca: self.tls_client_ca.or(other.tls_client_ca),
            tokens: self.tokens.or(other.tokens),
            insecure: self.insecure.or(other.insecure),
            log: self.log.or(other.log),
            log_json: self.log_json.or(other.log_json),
        }
    }

    /// Validates the settings and fills in defaults.
    ///
    /// Relations between settings are checked only here, after flags, environment and file have
    /// been merged, so that the source of a setting makes no difference.
    pub fn complete(self) -> Result<Settings> {
        let listen = self.listen.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 4200)));
        let peer_listen = self.peer_listen.map_or_else(|| default_peer_listen(listen), Ok)?;
        if listen == peer_listen {
            let detail =
                format!("{listen} is also the client address; choose a different port for peers");
            return Err(Error::setting("peer-listen", detail));
        }
        let advertise = match self.advertise {
            Some(host) => check_advertise(&host)?,
            None if listen.ip().is_unspecified() => {
                let detail = "required when listening on a wildcard address; set it to the host \
                    name or IP address that other nodes use to reach this node";
                return Err(Error::setting("advertise", detail));
            }
            None => format_host(listen),
        };
        let weight = self.weight.unwrap_or(100);
        if weight > WEIGHT_MAX {
            let detail = format!("{weight} is out of range; use 0 to {WEIGHT_MAX}");
            return Err(Error::setting("weight", detail));
        }
        let tls = match (self.tls_certificate, self.tls_key) {
            (Some(certificate), Some(key)) => {
                let detail =
                    "required with tls-certificate, to verify the certificates of other nodes";
                let peer_ca =
                    self.tls_peer_ca.ok_or_else(|| Error::setting("tls-peer-ca", detail))?;
                let (peer_name, client_ca) = (self.tls_peer_name, self.tls_client_ca);
                if client_ca.is_some() && peer_name.is_none() {
                    let detail = "required with tls-client-ca, so that a client cannot impersonate \
                        a node; add a name to all node certificates that no client certificate \
                        has, and pass it as --tls-peer-name";
                    return Err(Error::setting("tls-peer-name", detail));
                }
                Some(Tls { certificate, key, peer_ca, peer_name, client_ca })
            }
            (None, None) => {
                let dependents = [
                    ("tls-peer-ca", self.tls_peer_ca.is_some()),
                    ("tls-peer-name", self.tls_peer_name.is_some()),
                    ("tls-client-ca", self.tls_client_ca.is_some()),
                ];
                if let Some((setting, _)) = dependents.into_iter().find(|(_, is_set)| *is_set) {
                    let detail = "requires tls-certificate and tls-key; set both to enable TLS, or \
                        remove this setting";
                    return Err(Error::setting(setting, detail));
                }
                None
            }
            _ => {
                let detail = "must be set together; set both to enable TLS, or neither";
                return Err(Error::setting("tls-certificate, tls-key", detail));
            }
        };
        let insecure = self.insecure.unwrap_or(false);
        let is_exposed = !listen.ip().is_loopback() || !peer_listen.ip().is_loopback();
        if is_exposed && !insecure && !is_secured(tls.as_ref(), self.tokens.is_some()) {
            let detail = format!("listening on {listen} and {peer_listen} {EXPOSED}");
            return Err(Error::setting("listen", detail));
        }
        let memory = match self.memory {
            Some(text) => parse_bytes(&text).ok_or_else(|| {
                let detail = format!(
                    "invalid size {text:?}; use a whole number of KiB, MiB or GiB, such as 2GiB"
                );
                Error::setting("memory", detail)
            })?,
            None => memory::default_budget_bytes(available_memory_bytes()),
        };
        if memory < MEMORY_LIMIT_MIN {
            let detail = format!(
                "{memory} bytes is below the minimum of {}MiB; use a size with a unit, such as \
                 2GiB",
                MEMORY_LIMIT_MIN >> 20
            );
            return Err(Error::setting("memory", detail));
        }
        let data = self.data.unwrap_or_else(|| PathBuf::from("treering-data"));
        if data.as_os_str().is_empty() {
            return Err(Error::setting("data", "the path is empty; specify a directory"));
        }
        let threads = match self.threads {
            Some(0) => return Err(Error::setting("threads", "must be at least 1")),
            Some(threads) => threads,
            None => std::thread::available_parallelism().map_or(1, Into::into),
        };
        Ok(Settings {
            data,
            listen,
            peer_listen,
            advertise,
            join: check_peer_addresses("join", &self.join.unwrap_or_default())?,
            replace: self.replace,
            cluster: self.cluster.unwrap_or_else(|| "treering".to_owned()),
            datacenter: self.datacenter.unwrap_or_else(|| "dc1".to_owned()),
            rack: self.rack.unwrap_or_else(|| "rack1".to_owned()),
            weight,
            memory,
            threads,
            tls,
            tokens: self.tokens,
            insecure,
            log: log_filter::normalize(&self.log.unwrap_or_default())?,
            log_json: self.log_json.unwrap_or(false),
        })
    }
}

impl Settings {
    /// Returns a dialer for connections to other nodes, with this node's TLS settings.
    pub fn dialer(&self) -> Dialer {
        let Some(tls) = &self.tls else { return Dialer::default() };
        let identity = Some((tls.certificate.clone(), tls.key.clone()));
        Dialer { authorities: Some(tls.peer_ca.clone()), identity }
    }

    /// Returns the settings as a TOML configuration file.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("the settings are representable in TOML")
    }
}

/// Returns whether connections are encrypted, and clients are authenticated.
fn is_secured(tls: Option<&Tls>, has_tokens: bool) -> bool {
    tls.is_some_and(|tls| tls.client_ca.is_some() || has_tokens)
}

/// Returns the port after the client port.
fn default_peer_listen(listen: SocketAddr) -> Result<SocketAddr> {
    if matches!(listen.port(), 0 | u16::MAX) {
        let detail =
            format!("has no default when the client port is {}; set it explicitly", listen.port());
        return Err(Error::setting("peer-listen", detail));
    }
    Ok(SocketAddr::new(listen.ip(), listen.port() + 1))
}

fn is_host_and_port(address: &str) -> bool {
    let parsed = address.parse::<Authority>();
    parsed.is_ok_and(|authority| {
        !authority.host().is_empty() && authority.port().is_some() && !address.contains('@')
    })
}

/// Returns the host in a form to which a port can be appended.
fn check_advertise(host: &str) -> Result<String> {
    let host = host.trim();
    if host.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{host}]"));
    }
    if !is_host_and_port(&format!("{host}:1")) {
        let detail =
            format!("{host:?} is not a host name or IP address; specify one without a port");
        return Err(Error::setting("advertise", detail));
    }
    Ok(host.to_owned())
}

/// Returns the seed addresses without blanks and empty entries.
fn check_peer_addresses(setting: &str, seeds: &[String]) -> Result<Vec<String>> {
    let seeds = seeds.iter().flat_map(|list| list.split(',')).map(str::trim);
    let check = |seed: &str| match is_host_and_port(seed) {
        true => Ok(seed.to_owned()),
        false => {
            let detail = format!("{seed:?} is not HOST:PORT; use a peer address, such as db1:4201");
            Err(Error::setting(setting, detail))
        }
    };
    seeds.filter(|seed| !seed.is_empty()).map(check).collect()
}

/// Returns the IP address in a form to which a port can be appended.
fn format_host(address: SocketAddr) -> String {
    match address {
        SocketAddr::V4(address) => address.ip().to_string(),
        SocketAddr::V6(address) => format!("[{}]", address.ip()),
    }
}

/// Serializes a size with the largest unit that represents it exactly, for [`parse_bytes`].
fn with_unit<S: serde::Serializer>(
    bytes: &u64,
    serializer: S,
) -> std::result::Result<S::Ok, S::Error> {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.into_iter().find(|(shift, _)| *bytes > 0 && bytes.trailing_zeros() >= *shift);
    let (shift, unit) = unit.unwrap_or((0, "B"));
    serializer.serialize_str(&format!("{}{unit}", bytes >> shift))
}

pub use treering_status::size::parse_bytes;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> PartialSettings {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn non_loopback_address_requires_security_or_insecure_flag() {
        let error = parse("listen = '192.0.2.1:4200'").complete().unwrap_err().to_string();
        assert!(error.contains("--insecure"), "{error}");
        let error = parse("listen = '0.0.0.0:4200'\ninsecure = true").complete().unwrap_err();
        assert!(error.to_string().contains("advertise"), "{error}");
        let settings = parse("listen = '192.0.2.1:4200'\ninsecure = true").complete().unwrap();
        assert_eq!(settings.peer_listen.port(), 4201);
        assert_eq!(settings.advertise, "192.0.2.1");
    }

    #[test]
    fn printed_settings_round_trip() {
        let settings = parse("").complete().unwrap();
        let reparsed = parse(&settings.to_toml()).complete().unwrap();
        assert_eq!(reparsed.to_toml(), settings.to_toml());
        assert!(
            toml::from_str::<PartialSettings>("listen = '1'").is_err(),
            "an invalid address is rejected"
        );
    }

    #[test]
    fn invalid_settings_are_rejected_by_name() {
        for (text, setting) in [
            ("tls-client-ca = 'ca.pem'", "tls-client-ca"),
            ("tls-peer-ca = 'ca.pem'", "tls-peer-ca"),
            ("tls-peer-name = 'node'", "tls-peer-name"),
            ("tls-key = 'key.pem'", "tls-certificate, tls-key"),
            ("log = 'inof'", "log"),
            ("memory = '512'", "memory"),
            ("data = ''", "data"),
            ("listen = '127.0.0.1:65535'", "peer-listen"),
            ("listen = '127.0.0.1:0'", "peer-listen"),
            ("advertise = 'db1:4200'", "advertise"),
            ("advertise = ''", "advertise"),
            ("join = ['db1']", "join"),
            ("join = ['db1:99999']", "join"),
            ("join = ['http://db1:4201']", "join"),
        ] {
            let error = parse(text).complete().expect_err(text).to_string();
            assert!(error.starts_with(&format!("{setting}: ")), "{text}: {error}");
        }
    }

    #[test]
    fn addresses_are_normalized() {
        let text = "advertise = '::1'\njoin = ['a:1, [::1]:2', '']";
        let settings = parse(text).complete().unwrap();
        assert_eq!(settings.advertise, "[::1]");
        assert_eq!(settings.join, ["a:1", "[::1]:2"]);
        assert_eq!(parse(&settings.to_toml()).complete().unwrap().advertise, "[::1]");
    }

    #[test]
    fn sizes_are_parsed_with_units() {
        assert_eq!(parse_bytes("2GiB"), Some(2 << 30));
        assert_eq!(parse_bytes("  512 mb"), Some(512 << 20));
        assert_eq!(parse_bytes("lots"), None);
        assert_eq!(parse_bytes("99999999999999TiB"), None);
    }
}
