//! The first start of a node with seeds: it waits until it can join a cluster or bootstrap one.

use super::ids::{Identity, random_id};
use super::join::{Join, JoinError};
use super::survey::{Reply, Seed, survey};
use super::{founding, responder};
use crate::base::text::escape_message;
use crate::settings::Settings;
use std::convert::Infallible;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use treering_dataplane::base::clock::Clock;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::wire::peer::Newcomer;
use treering_dataplane::net::dial::Dialer;
use treering_dataplane::net::tls::Certificates;
use treering_meta::Address;

/// The delay between attempts doubles from the first value to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3);
/// A new cause of the wait is logged at most this often. Shorter waits are normal.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// An unchanged cause is logged this often.
const LOG_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The number of members that one attempt tries to join through.
const MEMBER_COUNT_MAX: usize = 8;

/// How a new node gets its identity.
pub(super) enum Admission {
    /// A cluster has added the node.
    Joined(Identity),
    /// The node must create a cluster.
    Bootstrap,
}

/// A node that may have to find its cluster.
pub(crate) struct Applicant<'a> {
    pub(super) settings: &'a Settings,
    dialer: &'a Dialer,
    /// The founders, followed by the `--join` addresses.
    seeds: Vec<String>,
    /// The only cluster that the node may join, if there is one.
    cluster: Option<u64>,
    /// The description of this node that other new nodes receive.
    newcomer: watch::Sender<Newcomer>,
}

impl<'a> Applicant<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        founders: &[String],
        dialer: &'a Dialer,
    ) -> Result<Applicant<'a>> {
        let seeds = [founders, &settings.join].concat();
        let newcomer =
            Newcomer { process: random_id()?, founders: founders.to_vec(), is_pristine: false };
        Ok(Applicant {
            settings,
            dialer,
            seeds,
            cluster: None,
            newcomer: watch::Sender::new(newcomer),
        })
    }

    /// Makes the node ignore the members of other clusters than `cluster`, if that is given.
    pub(crate) fn only_in(self, cluster: Option<u64>) -> Applicant<'a> {
        Applicant { cluster, ..self }
    }

    pub(super) fn has_seeds(&self) -> bool {
        !self.seeds.is_empty()
    }

    /// Serves the peer port until the future is dropped. Founders depend on each other's responses.
    pub(crate) async fn respond(
        &self,
        listener: &TcpListener,
        certificates: Option<&Certificates>,
    ) -> Infallible {
        responder::respond(listener, certificates, self.newcomer.subscribe()).await
    }

    /// Retries until the node has joined a cluster or may bootstrap one. `ticket` is that of an
    /// earlier request to join. A new one is passed to `save_ticket` before its first use.
    ///
    /// # Errors
    /// [`Error::Refused`] if retrying is pointless, such as when the cluster rejects the node.
    pub(super) async fn apply(
        &self,
        address: &Address,
        mut ticket: Option<u64>,
        save_ticket: impl Fn(u64) -> Result<()>,
    ) -> Result<Admission> {
        self.set_pristine(ticket.is_none() && self.settings.replace.is_none());
        let (mut delay, mut log) = (RETRY_DELAY_MIN, WaitLog::new());
        loop {
            let seeds = survey(self.dialer, &self.seeds).await;
            let mut replies = seeds.iter().flat_map(Seed::replies);
            let causes = if replies.any(|(_, reply)| matches!(reply, Reply::Member(_))) {
                self.set_pristine(false);
                let ticket = match ticket {
                    Some(ticket) => ticket,
                    None => {
                        let new_ticket = random_id()?;
                        save_ticket(new_ticket)?;
                        *ticket.insert(new_ticket)
                    }
                };
                match self.join(&seeds, ticket, address).await? {
                    Ok(identity) => return Ok(Admission::Joined(identity)),
                    Err(causes) => causes,
                }
            } else {
                check_ports(&seeds)?;
                founding::obstacles(&self.newcomer.borrow(), &seeds)
            };
            if causes.is_empty() {
                tracing::info!("all founders are empty; creating a new cluster");
                return Ok(Admission::Bootstrap);
            }
            log.record(causes.join("; "));
            tokio::time::sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(2 * delay);
        }
    }

    fn set_pristine(&self, is_pristine: bool) {
        self.newcomer.send_modify(|newcomer| newcomer.is_pristine = is_pristine);
    }

    /// Tries the members among `seeds` in turn. The inner error lists at least one reason to retry.
    async fn join(
        &self,
        seeds: &[Seed],
        ticket: u64,
        address: &Address,
    ) -> Result<std::result::Result<Identity, Vec<String>>> {
        let mut members = Vec::new();
        for seed in seeds {
            for (socket, reply) in seed.replies() {
                if let Reply::Member(member) = reply {
                    members.push((seed, *socket, member));
                }
            }
        }
        // Prefer members that have a leader, but only within one cluster.
        let cluster = self.cluster.or(members.first().map(|(.., member)| member.cluster));
        members.retain(|(.., member)| Some(member.cluster) == cluster);
        if members.is_empty() {
            return Ok(Err(vec!["only nodes of another cluster respond".to_owned()]));
        }
        members.sort_by_key(|(.., member)| member.leader == 0);
        let has_founders = !self.newcomer.borrow().founders.is_empty();
        let (mut causes, mut descriptions) = (Vec::new(), Vec::new());
        for (seed, socket, member) in members.into_iter().take(MEMBER_COUNT_MAX) {
            let channel = self.dialer.dial_socket(&seed.name, socket)?;
            let (cluster, settings) = (member.cluster, self.settings);
            let join = Join { channel, cluster, ticket, settings, address };
            let joined = match has_founders {
                true => join.send_or_replace().await,
                false => join.send().await,
            };
            match joined {
                Ok(identity) => return Ok(Ok(identity)),
                Err(JoinError::Rejected(why)) => {
                    return Err(Error::Refused(format!("the cluster rejected this node: {why}")));
                }
                Err(JoinError::Unconfirmed(instructions)) => return Ok(Err(vec![instructions])),
                Err(JoinError::Retry(cause)) if causes.contains(&cause) => {}
                Err(JoinError::Retry(cause)) => {
                    descriptions.push(seed.describe(socket, &cause));
                    causes.push(cause);
                }
            }
        }
        Ok(Err(descriptions))
    }
}

/// Fails if every seed is a client port, which no amount of waiting changes.
fn check_ports(seeds: &[Seed]) -> Result<()> {
    let mistake = |seed: &Seed| {
        seed.replies().find_map(|(socket, reply)| match reply {
            Reply::WrongPort(cause) => Some(seed.describe(*socket, cause)),
            _ => None,
        })
    };
    match seeds.iter().map(mistake).collect::<Option<Vec<_>>>() {
        Some(mistakes) => {
            Err(Error::Refused(format!("cannot join the cluster: {}", mistakes.join("; "))))
        }
        None => Ok(()),
    }
}

/// Logs the cause of the wait when it changes, and periodically.
struct WaitLog {
    clock: Clock,
    last_time: Duration,
    last_cause: String,
}

impl WaitLog {
    fn new() -> WaitLog {
        WaitLog { clock: Clock::start(), last_time: Duration::ZERO, last_cause: String::new() }
    }

    fn record(&mut self, cause: String) {
        let now = self.clock.elapsed();
        let interval = if cause == self.last_cause { LOG_INTERVAL_MAX } else { LOG_INTERVAL_MIN };
        if now >= self.last_time + interval {
            tracing::warn!("waiting for the cluster: {}", escape_message(&cause));
            (self.last_time, self.last_cause) = (now, cause);
        }
    }
}
