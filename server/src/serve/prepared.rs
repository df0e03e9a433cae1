//! The first steps of a start. They precede the opening of the database, so that a port conflict or
//! a wrong setting changes nothing on disk.

use super::archive::Targets;
use super::{autoscaler, credentials, startup};
use crate::node::identity::Identity;
use crate::settings::Config;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use treering_autoscaler::provisioner;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::net::accept;
use treering_dataplane::net::tls::PortCertificates;
use treering_dataplane::net::tokens::Tokens;
use treering_lsm::Db;
use treering_meta::Address;

/// The ports of a node, and everything else that its settings name.
pub(super) struct Prepared {
    pub(super) clock: Clock,
    pub(super) hangup: Signal,
    pub(super) provisioner: provisioner::Prepared,
    pub(super) client_listener: TcpListener,
    pub(super) peer_listener: TcpListener,
    pub(super) certificates: PortCertificates,
    pub(super) tokens: Option<Arc<Tokens>>,
    pub(super) targets: Targets,
}

/// An open database, and the member of a cluster to which it belongs.
pub(super) struct Member {
    pub(super) db: Db,
    pub(super) identity: Identity,
    pub(super) address: Address,
    /// True if the node has replaced a corrupt database.
    pub(super) has_rejoined: bool,
}

impl Prepared {
    pub(super) async fn new(config: &Config) -> Result<Prepared> {
        let settings = &config.node;
        config.dynamodb.check(settings)?;
        Ok(Prepared {
            clock: Clock::start(),
            // Install the handler first, because SIGHUP terminates the process by default.
            hangup: signal(SignalKind::hangup()).map_err(|error| {
                Error::Refused(format!("cannot install the SIGHUP handler: {error}"))
            })?,
            provisioner: autoscaler::prepare(config)?,
            client_listener: accept::listen(settings.listen).await?,
            peer_listener: accept::listen(settings.peer_listen).await?,
            certificates: credentials::load_certificates(settings)?,
            tokens: settings.tokens.as_deref().map(Tokens::load).transpose()?.map(Arc::new),
            targets: Targets::new(settings, &config.archive)?,
        })
    }

    /// Opens the database, and founds or joins a cluster if it is empty. Rejects clients meanwhile.
    pub(super) async fn identify(&self, config: &Config) -> Result<Member> {
        let Config { node: settings, scaling, .. } = config;
        let [peer, client] = [settings.peer_listen, settings.listen]
            .map(|listen| format!("{}:{}", settings.advertise, listen.port()));
        // `moves` is the version of the address, which `open_and_identify` sets.
        let mut address = Address { peer, client, moves: 0 };
        let peer_port = (&self.peer_listener, &self.certificates[1]);
        let identifying =
            startup::open_and_identify(settings, scaling, &mut address, peer_port, self.clock);
        let (db, identity, has_rejoined) = tokio::select! {
            identified = identifying => identified?,
            never = startup::reject_clients(&self.client_listener) => match never {},
        };
        Ok(Member { db, identity, address, has_rejoined })
    }
}
