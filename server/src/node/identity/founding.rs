//! Decides whether a node with `--founders` may bootstrap a cluster.
//!
//! 1. Only the process at the first address of the list bootstraps, and only if all founders have
//!    the same list. Nodes that start together therefore form one cluster.
//! 2. Every founder and every `--join` address must confirm that it has never asked to join a
//!    cluster. A missing reply is no confirmation, so a first founder that has lost its disk waits
//!    for the cluster, however long that is unreachable.
//!
//! The decision stores nothing on other nodes. A founder that crashes before it has stored its
//! identity starts over, and one that crashes later resumes the bootstrap.

use super::survey::{Reply, Seed};
use std::collections::{BTreeMap, BTreeSet};
use treering_dataplane::base::wire::peer::Newcomer;

/// Returns the reasons why the node `own` must not bootstrap a cluster. `seeds` holds the replies
/// of its founders, in order, followed by those of its `--join` addresses.
pub(super) fn obstacles(own: &Newcomer, seeds: &[Seed]) -> Vec<String> {
    let mut obstacles = Vec::new();
    let mut founders: BTreeMap<u64, &str> = BTreeMap::new();
    for (index, seed) in seeds.iter().enumerate() {
        let is_founder = index < own.founders.len();
        let processes = match pristine_processes(own, seed, is_founder) {
            Ok(processes) => processes,
            Err(obstacle) => {
                obstacles.push(obstacle);
                continue;
            }
        };
        if is_founder && processes.len() > 1 {
            obstacles.push(format!(
                "{} leads to several nodes; list each founder by its own address, and pass this \
                 name to --join",
                seed.name
            ));
        } else if let Some(process) = processes.first().filter(|_| is_founder)
            && let Some(other) = founders.insert(*process, &seed.name)
        {
            obstacles.push(format!("the founders {other} and {} are the same node", seed.name));
        }
    }
    if obstacles.is_empty() {
        match own.founders.first() {
            None => obstacles.push("no --join address belongs to a cluster yet".to_owned()),
            Some(_) if !own.is_pristine => obstacles.push(format!("this node {NOT_PRISTINE}")),
            Some(first) if founders.get(&own.process) != Some(&&first[..]) => {
                obstacles.push(format!("the first founder, {first}, has not created it yet"));
            }
            Some(_) => {}
        }
    }
    obstacles
}

const NOT_PRISTINE: &str = "has begun to join an existing cluster, or has --replace; if all \
    members of that cluster are lost, empty its data directory";

/// Returns the IDs of the processes behind `seed`, if all of them agree to a new cluster.
fn pristine_processes(
    own: &Newcomer,
    seed: &Seed,
    is_founder: bool,
) -> Result<BTreeSet<u64>, String> {
    let replies = seed.replies.as_ref().map_err(|error| format!("{}: {error}", seed.name))?;
    let (mut processes, mut failures) = (BTreeSet::new(), Vec::new());
    for (socket, reply) in replies {
        let objection = match reply {
            Reply::Failed(cause) | Reply::WrongPort(cause) => {
                failures.push((socket, cause));
                continue;
            }
            Reply::Member(_) => "the node belongs to a cluster".to_owned(),
            Reply::Newcomer(other) if own.founders.is_empty() => {
                processes.insert(other.process);
                continue;
            }
            Reply::Newcomer(other) if !other.is_pristine => format!("the node {NOT_PRISTINE}"),
            Reply::Newcomer(other)
                if other.founders != own.founders && (is_founder || !other.founders.is_empty()) =>
            {
                format!(
                    "the node has --founders {:?}, but this one has {:?}; use the same list, in \
                     the same order",
                    other.founders.join(","),
                    own.founders.join(",")
                )
            }
            Reply::Newcomer(other) => {
                processes.insert(other.process);
                continue;
            }
        };
        return Err(seed.describe(*socket, &objection));
    }
    // A name such as `localhost` lists each node under both IP versions, but a node may listen on
    // only one of them.
    let is_complete = |is_ipv4: bool| {
        replies.iter().any(|(socket, _)| socket.is_ipv4() == is_ipv4)
            && !failures.iter().any(|(socket, _)| socket.is_ipv4() == is_ipv4)
    };
    match failures.first() {
        _ if is_complete(true) || is_complete(false) => Ok(processes),
        Some((socket, cause)) => Err(seed.describe(**socket, cause)),
        None => Err(format!("{}: the name has no address", seed.name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOUNDERS: [&str; 3] = ["a:1", "b:1", "c:1"];

    fn newcomer(process: u64, founders: &[&str]) -> Newcomer {
        let founders = founders.iter().map(|name| (*name).to_owned()).collect();
        Newcomer { process, founders, is_pristine: true }
    }

    fn empty(process: u64) -> Reply {
        Reply::Newcomer(newcomer(process, &FOUNDERS))
    }

    fn down() -> Reply {
        Reply::Failed("refused".to_owned())
    }

    fn seed(name: &str, replies: Vec<Reply>) -> Seed {
        let sockets = (1..).map(|host| ([127, 0, 0, host], 1).into());
        Seed { name: name.to_owned(), replies: Ok(sockets.zip(replies).collect()) }
    }

    fn empty_founders() -> Vec<Seed> {
        FOUNDERS.iter().zip(1..).map(|(name, process)| seed(name, vec![empty(process)])).collect()
    }

    fn obstacles_of_first(seeds: &[Seed]) -> String {
        obstacles(&newcomer(1, &FOUNDERS), seeds).join("; ")
    }

    #[test]
    fn only_the_first_founder_bootstraps() {
        let may_bootstrap = |own: &Newcomer| obstacles(own, &empty_founders()).is_empty();
        let verdicts = [1, 2, 3, 4].map(|process| may_bootstrap(&newcomer(process, &FOUNDERS)));
        assert_eq!(verdicts, [true, false, false, false]);
        assert!(!may_bootstrap(&newcomer(1, &[])));
        assert!(!may_bootstrap(&Newcomer { is_pristine: false, ..newcomer(1, &FOUNDERS) }));
    }

    #[test]
    fn every_founder_must_confirm_that_it_is_empty() {
        let joining = Newcomer { is_pristine: false, ..newcomer(3, &FOUNDERS) };
        for (reply, cause) in [
            (down(), "refused"),
            (Reply::Member(Box::default()), "belongs to a cluster"),
            (Reply::Newcomer(joining), "has begun to join"),
            (Reply::Newcomer(newcomer(3, &["c:1", "b:1", "a:1"])), "use the same list"),
            (Reply::Newcomer(newcomer(3, &[])), "use the same list"),
            (empty(1), "are the same node"),
        ] {
            let mut seeds = empty_founders();
            seeds[2] = seed("c:1", vec![reply]);
            let obstacles = obstacles_of_first(&seeds);
            assert!(obstacles.contains("c:1") && obstacles.contains(cause), "{obstacles}");
        }
    }

    #[test]
    fn every_address_of_a_join_name_must_confirm() {
        let with = |join: Seed| obstacles_of_first(&[empty_founders(), vec![join]].concat());
        let with_last = |last| with(seed("all:1", vec![empty(1), empty(2), last]));
        assert_eq!(with_last(empty(4)), "");
        assert_eq!(with_last(Reply::Newcomer(newcomer(4, &[]))), "");
        assert_eq!(with_last(down()), "all:1 (127.0.0.3:1): refused");
        assert!(with_last(Reply::Member(Box::default())).contains("belongs to a cluster"));
        let unknown = Seed { name: "all:1".to_owned(), replies: Err("no such name".to_owned()) };
        assert_eq!(with(unknown), "all:1: no such name");
    }

    #[test]
    fn founder_name_must_lead_to_one_node_over_one_ip_version() {
        let mut seeds = empty_founders();
        seeds[0].replies.as_mut().unwrap().push(("[::1]:1".parse().unwrap(), down()));
        assert_eq!(obstacles_of_first(&seeds), "");
        seeds[0] = seed("a:1", vec![empty(1), empty(4)]);
        assert!(obstacles_of_first(&seeds).contains("leads to several nodes"));
    }
}
