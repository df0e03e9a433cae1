//! Floor 4: what a node is started with: flags, the environment, a file, and defaults that need no thought, in this order.

mod log_filter;
mod memory;

use crate::base::error::{Error, Result};
use crate::net::dial::Dialer;
use clap::Args;
use serde::{Deserialize, Serialize};
use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use tonic::codegen::http::uri::Authority;
use treering_lsm::base::options::MEMORY_LIMIT_MIN;
use treering_replication::placement::WEIGHT_MAX;

pub(crate) use memory::available_memory_bytes;

/// Settings as they are given; what is not is derived.
#[derive(Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Given {
    /// Data directory; created with mode 0700 if it does not exist [default: treering-data]
    #[arg(long, env = "TREERING_DATA", value_name = "DIRECTORY")]
    pub data: Option<PathBuf>,
    /// Where clients reach the node [default: 127.0.0.1:4200]
    #[arg(long, env = "TREERING_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Where other nodes reach it [default: the next port after --listen]
    #[arg(long, env = "TREERING_PEER_LISTEN", value_name = "IP:PORT")]
    pub peer_listen: Option<SocketAddr>,
    /// The host name or address that the others know this machine by [default: the address of --listen]
    #[arg(long, env = "TREERING_ADVERTISE", value_name = "HOST")]
    pub advertise: Option<String>,
    /// Become part of the cluster that one of these nodes is in: their addresses for nodes, comma-separated
    #[arg(long, env = "TREERING_JOIN", value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// Take the place of this node, whose data are gone for good
    #[arg(long, value_name = "NODE")]
    pub replace: Option<u64>,
    /// Name of a new cluster, for people [default: treering]
    #[arg(long, env = "TREERING_CLUSTER", value_name = "NAME")]
    pub cluster: Option<String>,
    /// Replicas are spread over datacenters and racks [default: dc1]
    #[arg(long, env = "TREERING_DATACENTER", value_name = "NAME")]
    pub datacenter: Option<String>,
    /// Where in the datacenter the node stands [default: rack1]
    #[arg(long, env = "TREERING_RACK", value_name = "NAME")]
    pub rack: Option<String>,
    /// How much of the data a new node should hold, beside the weights of the others [default: 100]
    #[arg(long, env = "TREERING_WEIGHT", value_name = "NUMBER")]
    pub weight: Option<u32>,
    /// Memory budget of the process, such as 2GiB: caches, memtables and request buffers. From
    /// 256MiB up, peak RSS stays within 1.5 times this value [default: a quarter of physical memory
    /// or of the cgroup limit, whichever is lower]
    #[arg(long, env = "TREERING_MEMORY", value_name = "SIZE")]
    pub memory: Option<String>,
    /// Threads that serve connections [default: one for each core]
    #[arg(long, env = "TREERING_THREADS", value_name = "NUMBER")]
    pub threads: Option<usize>,
    /// Certificate of this node in PEM; with it all connections are under TLS
    #[arg(long, env = "TREERING_TLS_CERTIFICATE", value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,
    /// Its key in PEM
    #[arg(long, env = "TREERING_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Certificates that sign those of the nodes: each must show one to the others
    #[arg(long, env = "TREERING_TLS_PEER_CA", value_name = "FILE")]
    pub tls_peer_ca: Option<PathBuf>,
    /// A name that the certificates of all nodes have and those of clients do not, beside that of the machine: needed beside --tls-client-ca
    #[arg(long, env = "TREERING_TLS_PEER_NAME", value_name = "NAME")]
    pub tls_peer_name: Option<String>,
    /// Certificates that sign those of clients: each must show one
    #[arg(long, env = "TREERING_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// Tokens of clients and what each may do; without the file every client may do everything
    #[arg(long, env = "TREERING_TOKENS", value_name = "FILE")]
    pub tokens: Option<PathBuf>,
    /// Listen on other addresses than loopback although anybody there could read and write
    #[arg(long, env = "TREERING_INSECURE", num_args = 0..=1, default_missing_value = "true")]
    pub insecure: Option<bool>,
    /// Log filter: a level (off, error, warn, info, debug, trace) and MODULE=LEVEL overrides,
    /// comma-separated [default: info,openraft=error]
    #[arg(long, env = "TREERING_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Log lines as JSON
    #[arg(long, env = "TREERING_LOG_JSON", num_args = 0..=1, default_missing_value = "true")]
    pub log_json: Option<bool>,
}

/// Everything that a node needs to know.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Settings {
    /// Directory of the data.
    pub data: PathBuf,
    /// Where clients reach the node.
    pub listen: SocketAddr,
    /// Where other nodes reach it.
    pub peer_listen: SocketAddr,
    /// The host that the others know this machine by.
    pub advertise: String,
    /// Nodes of the cluster to join.
    pub join: Vec<String>,
    /// The node whose place it takes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace: Option<u64>,
    /// Name of a new cluster.
    pub cluster: String,
    /// Where the node stands.
    pub datacenter: String,
    /// Where in the datacenter.
    pub rack: String,
    /// Its share.
    pub weight: u32,
    /// Memory budget of the process, in bytes.
    #[serde(serialize_with = "with_unit")]
    pub memory: u64,
    /// Threads that serve connections.
    pub threads: usize,
    /// TLS, if there is any.
    #[serde(flatten)]
    pub tls: Option<Tls>,
    /// The file of tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens: Option<PathBuf>,
    /// Others than this machine may come without a certificate or token.
    pub insecure: bool,
    /// What is logged.
    pub log: String,
    /// Log lines as JSON.
    pub log_json: bool,
}

/// Files of the certificates.
#[derive(Clone, Debug, Serialize)]
pub struct Tls {
    /// The node's own.
    #[serde(rename = "tls-certificate")]
    pub certificate: PathBuf,
    /// Its key.
    #[serde(rename = "tls-key")]
    pub key: PathBuf,
    /// Who signs those of nodes.
    #[serde(rename = "tls-peer-ca")]
    pub peer_ca: PathBuf,
    /// The name that all those of nodes have.
    #[serde(rename = "tls-peer-name", skip_serializing_if = "Option::is_none")]
    pub peer_name: Option<String>,
    /// Who signs those of clients.
    #[serde(rename = "tls-client-ca", skip_serializing_if = "Option::is_none")]
    pub client_ca: Option<PathBuf>,
}

impl Given {
    /// The settings of a file.
    pub fn read(path: &Path) -> Result<Given> {
        crate::base::toml_file::parse(path, &crate::net::dial::read(path)?)
    }

    /// These, and where one is not given the other's.
    pub fn or(self, other: Given) -> Given {
        Given {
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
                format!("{listen} is where clients come in: nodes need a port of their own");
            return Err(Error::setting("peer-listen", detail));
        }
        let advertise = match self.advertise {
            Some(host) => check_advertise(&host)?,
            None if listen.ip().is_unspecified() => {
                let detail = "needed beside an address that stands for all of this machine: the host name or address by which the others find it";
                return Err(Error::setting("advertise", detail));
            }
            None => host(listen),
        };
        let weight = self.weight.unwrap_or(100);
        if weight > WEIGHT_MAX {
            let detail = format!("{weight} given; 0 to {WEIGHT_MAX} is possible");
            return Err(Error::setting("weight", detail));
        }
        let tls = match (self.tls_certificate, self.tls_key) {
            (Some(certificate), Some(key)) => {
                let needed = "needed beside tls-certificate: nodes believe each other by it";
                let peer_ca =
                    self.tls_peer_ca.ok_or_else(|| Error::setting("tls-peer-ca", needed))?;
                let (peer_name, client_ca) = (self.tls_peer_name, self.tls_client_ca);
                if client_ca.is_some() && peer_name.is_none() {
                    let detail = "needed beside tls-client-ca, or a client could speak as a node: give the certificates of all nodes a name that no client's has, and say it with --tls-peer-name";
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
                    let detail = "requires tls-certificate and tls-key: set both to enable TLS, \
                                  or remove this setting";
                    return Err(Error::setting(setting, detail));
                }
                None
            }
            _ => {
                let detail = "a certificate and its key belong together: give both or none";
                return Err(Error::setting("tls-certificate, tls-key", detail));
            }
        };
        let insecure = self.insecure.unwrap_or(false);
        let is_open = !listen.ip().is_loopback() || !peer_listen.ip().is_loopback();
        let clients_show_something =
            tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()) || self.tokens.is_some();
        if is_open && !insecure && (tls.is_none() || !clients_show_something) {
            let detail = format!(
                "{listen} and {peer_listen} can be reached by others: set up TLS and either tokens or certificates of clients, or say --insecure if the network is yours alone"
            );
            return Err(Error::setting("listen", detail));
        }
        let memory = match self.memory {
            Some(text) => parse_bytes(&text).ok_or_else(|| {
                let detail = format!(
                    "{text:?} given; a number with KiB, MiB or GiB is wanted, such as 2GiB"
                );
                Error::setting("memory", detail)
            })?,
            None => memory::default_budget_bytes(available_memory_bytes()),
        };
        if memory < MEMORY_LIMIT_MIN {
            let detail = format!(
                "{memory} bytes is below the minimum of {}MiB: give a size with a unit, such as 2GiB",
                MEMORY_LIMIT_MIN >> 20
            );
            return Err(Error::setting("memory", detail));
        }
        let data = self.data.unwrap_or_else(|| PathBuf::from("treering-data"));
        if data.as_os_str().is_empty() {
            return Err(Error::setting("data", "the path is empty: name a directory"));
        }
        let threads = match self.threads {
            Some(0) => return Err(Error::setting("threads", "0 given; 1 or more are possible")),
            Some(threads) => threads,
            None => std::thread::available_parallelism().map_or(1, Into::into),
        };
        Ok(Settings {
            data,
            listen,
            peer_listen,
            advertise,
            join: check_join(&self.join.unwrap_or_default())?,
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
    /// How this node reaches others.
    pub fn dialer(&self) -> Dialer {
        let Some(tls) = &self.tls else { return Dialer::default() };
        let identity = Some((tls.certificate.clone(), tls.key.clone()));
        Dialer { authorities: Some(tls.peer_ca.clone()), identity }
    }

    /// The settings as a file, with what each is for.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("settings can be written")
    }
}

/// Returns the port after the client port.
fn default_peer_listen(listen: SocketAddr) -> Result<SocketAddr> {
    if matches!(listen.port(), 0 | u16::MAX) {
        let detail = format!("there is no default for client port {}: set it", listen.port());
        return Err(Error::setting("peer-listen", detail));
    }
    Ok(SocketAddr::new(listen.ip(), listen.port() + 1))
}

fn is_host_and_port(address: &str) -> bool {
    let parsed = address.parse::<Authority>();
    parsed.is_ok_and(|it| !it.host().is_empty() && it.port().is_some() && !address.contains('@'))
}

/// Returns the host in a form to which a port can be appended.
fn check_advertise(host: &str) -> Result<String> {
    let host = host.trim();
    if host.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{host}]"));
    }
    if !is_host_and_port(&format!("{host}:1")) {
        let detail = format!("{host:?} is not a host name or IP address: give one without a port");
        return Err(Error::setting("advertise", detail));
    }
    Ok(host.to_owned())
}

/// Returns the seed addresses without blanks and empty entries.
fn check_join(seeds: &[String]) -> Result<Vec<String>> {
    let seeds = seeds.iter().flat_map(|it| it.split(',')).map(str::trim);
    let check = |seed: &str| match is_host_and_port(seed) {
        true => Ok(seed.to_owned()),
        false => {
            let detail =
                format!("{seed:?} is not HOST:PORT: give a peer address, such as db1:4201");
            Err(Error::setting("join", detail))
        }
    };
    seeds.filter(|seed| !seed.is_empty()).map(check).collect()
}

/// An address without its port, as it stands in front of one.
fn host(address: SocketAddr) -> String {
    match address {
        SocketAddr::V4(address) => address.ip().to_string(),
        SocketAddr::V6(address) => format!("[{}]", address.ip()),
    }
}

/// A number of bytes as [`parse_bytes`] reads it, without loss.
fn with_unit<S: serde::Serializer>(bytes: &u64, to: S) -> std::result::Result<S::Ok, S::Error> {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    let unit = units.into_iter().find(|(shift, _)| *bytes > 0 && bytes.trailing_zeros() >= *shift);
    let (shift, unit) = unit.unwrap_or((0, "B"));
    to.serialize_str(&format!("{}{unit}", bytes >> shift))
}

/// A number of bytes with its unit.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|it: char| !it.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..digits].parse().ok()?;
    let shift = match text[digits..].trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return None,
    };
    number.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(text: &str) -> Given {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn a_node_is_not_open_to_the_world_by_accident() {
        let refused = given("listen = '192.0.2.1:4200'").complete().unwrap_err().to_string();
        assert!(refused.contains("--insecure"), "{refused}");
        let refused = given("listen = '0.0.0.0:4200'\ninsecure = true").complete().unwrap_err();
        assert!(refused.to_string().contains("advertise"), "{refused}");
        let settings = given("listen = '192.0.2.1:4200'\ninsecure = true").complete().unwrap();
        assert_eq!(settings.peer_listen.port(), 4201);
        assert_eq!(settings.advertise, "192.0.2.1");
    }

    #[test]
    fn what_is_printed_can_be_read_again() {
        let settings = given("").complete().unwrap();
        let again = given(&settings.to_toml()).complete().unwrap();
        assert_eq!(again.to_toml(), settings.to_toml());
        assert!(toml::from_str::<Given>("listen = '1'").is_err(), "slips are not passed over");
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
            let error = given(text).complete().expect_err(text).to_string();
            assert!(error.starts_with(&format!("{setting}: ")), "{text}: {error}");
        }
    }

    #[test]
    fn addresses_are_normalized() {
        let text = "advertise = '::1'\njoin = ['a:1, [::1]:2', '']";
        let settings = given(text).complete().unwrap();
        assert_eq!(settings.advertise, "[::1]");
        assert_eq!(settings.join, ["a:1", "[::1]:2"]);
        assert_eq!(given(&settings.to_toml()).complete().unwrap().advertise, "[::1]");
    }

    #[test]
    fn sizes_are_read_with_their_unit() {
        assert_eq!(parse_bytes("2GiB"), Some(2 << 30));
        assert_eq!(parse_bytes("  512 mb"), Some(512 << 20));
        assert_eq!(parse_bytes("lots"), None);
        assert_eq!(parse_bytes("99999999999999TiB"), None);
    }
}
