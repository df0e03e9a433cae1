//! Loads and reloads the TLS certificates and the tokens, and logs failed handshakes.

use crate::base::text::escape_message;
use crate::settings::Settings;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::Signal;
use treering_dataplane::base::error::Result;
use treering_dataplane::base::supervisor::report_error;
use treering_dataplane::net::tls::PortCertificates;
use treering_dataplane::net::tls::{Callers, Certificates};
use treering_dataplane::net::tokens::Tokens;
use treering_meta::Meta;

/// The interval between reloads of the TLS certificates and the token file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// Failed handshakes are checked at this interval, and logged at most once per reload interval.
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn load_certificates(settings: &Settings) -> Result<PortCertificates> {
    let Some(tls) = &settings.tls else { return Ok([None, None]) };
    let load = |callers| Certificates::load(&tls.certificate, &tls.key, callers).map(Arc::new);
    let clients = tls.client_ca.clone();
    let clients = clients.map(|authorities| Callers { authorities, name: None });
    let peers = Callers { authorities: tls.peer_ca.clone(), name: tls.peer_name.clone() };
    Ok([Some(load(clients)?), Some(load(Some(peers))?)])
}

/// Reloads the certificates and tokens periodically and on SIGHUP. Never returns.
pub(super) async fn reload(
    mut hangup: Signal,
    certificates: PortCertificates,
    tokens: Option<Arc<Tokens>>,
    meta: Meta,
) {
    loop {
        let expiries = certificates.iter().flatten().filter_map(|it| it.expiry_s());
        meta.observations().certificate_expiry_s = expiries.min();
        let _ = tokio::time::timeout(RELOAD_INTERVAL, hangup.recv()).await;
        if let Some(Err(error)) = tokens.as_ref().map(|tokens| tokens.reload()) {
            tracing::error!(%error, "cannot reload the token file; keeping the previous tokens");
            report_error(error);
        }
        for certificates in certificates.iter().flatten() {
            match certificates.reload() {
                Ok(true) => tracing::info!("reloaded the TLS certificates"),
                Ok(false) => {}
                Err(error) => {
                    tracing::error!(%error,
                        "cannot reload the TLS certificates; keeping the previous ones");
                    report_error(error);
                }
            }
        }
    }
}

/// Logs the failed handshakes of both ports. Never returns.
pub(super) async fn log_failures(certificates: PortCertificates) {
    loop {
        let mut pause = FAILURE_INTERVAL;
        for (port, certificates) in ["client", "peer"].into_iter().zip(&certificates) {
            if let Some((count, latest)) = certificates.as_ref().and_then(|it| it.take_failures()) {
                let latest = escape_message(&latest);
                tracing::warn!(
                    count,
                    "TLS handshakes on the {port} port failed, the latest {latest}"
                );
                pause = RELOAD_INTERVAL;
            }
        }
        tokio::time::sleep(pause).await;
    }
}
