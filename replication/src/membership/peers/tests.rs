//! Tests of the failure detector and the clock checks.

use super::*;

const PEER: NodeId = NodeId(2);

fn heartbeat(wall_ms: u64, monotonic_us: u64) -> Heartbeat {
    Heartbeat { birth: 1, wall_ms, steady_us: monotonic_us, named: None }
}

fn peers_with_regular_heartbeats(seconds: u64) -> Peers {
    let mut peers = Peers::default();
    for count in 0..seconds * 10 {
        peers.tick(count * HEARTBEAT_US);
        peers.record_heartbeat(
            PEER,
            count * HEARTBEAT_US,
            heartbeat(1000, 77 + count * HEARTBEAT_US),
        );
    }
    peers
}

#[test]
fn silent_peer_is_unreachable_until_next_heartbeat() {
    let mut peers = peers_with_regular_heartbeats(10);
    assert!(peers.is_reachable(PEER, 10_500_000));
    for count in 100..200 {
        peers.tick(count * HEARTBEAT_US);
    }
    assert!(!peers.is_reachable(PEER, 20_000_000));
    peers.record_heartbeat(PEER, 20_000_000, heartbeat(1000, 20_000_000));
    assert!(peers.is_reachable(PEER, 20_100_000));
    assert!(peers.is_reachable(NodeId(9), 0), "an unregistered node counts as reachable");
}

#[test]
fn overtaken_heartbeats_revive_a_peer_only_if_they_keep_arriving() {
    let mut peers = peers_with_regular_heartbeats(10);
    let overtaken = heartbeat(1000, 5_000_000);
    assert!(peers.is_outdated(PEER, 10_000_000, &overtaken));
    assert!(!peers.is_outdated(PEER, 10_000_000, &Heartbeat { birth: 2, ..overtaken }));
    (100..200).for_each(|count| peers.tick(count * HEARTBEAT_US));
    let mut is_outdated = |arrival: u64, sending: u64| {
        peers.is_outdated(PEER, arrival * HEARTBEAT_US, &heartbeat(1000, sending * HEARTBEAT_US))
    };
    for arrival in [170, 180] {
        assert!((10..60).all(|sending| is_outdated(arrival, sending)), "a connection's backlog");
    }
    assert_eq!((0..10).position(|count| !is_outdated(190 + count, count)), Some(5));
    assert!(peers.is_outdated(PEER, 20_000_000, &Heartbeat { birth: 0, ..overtaken }));
}

#[test]
fn local_pause_keeps_peers_reachable() {
    let mut peers = peers_with_regular_heartbeats(10);
    peers.tick(60_000_000);
    assert!(peers.is_reachable(PEER, 60_000_000));
}

#[test]
fn peers_are_reachable_before_first_tick_after_pause() {
    // The request arrives before the tick that detects the pause.
    let mut peers = peers_with_regular_heartbeats(10);
    assert!(peers.is_reachable(PEER, 60_000_000));
    peers.tick(60_000_000);
    assert!(peers.is_reachable(PEER, 61_000_000));
}

#[test]
fn late_ticks_still_detect_dead_peer() {
    let mut peers = peers_with_regular_heartbeats(10);
    for count in 1..=40 {
        peers.tick(10_000_000 + count * 250_000);
    }
    assert!(!peers.is_reachable(PEER, 20_000_000));
}

#[test]
fn heartbeat_burst_keeps_peer_reachable() {
    // A link stalls for several seconds and then delivers a burst, with intervals close to 0.
    let mut peers = peers_with_regular_heartbeats(10);
    for _ in 0..50 {
        peers.record_heartbeat(PEER, 14_000_000, heartbeat(1000, 14_000_000));
    }
    peers.tick(14_000_000);
    assert!(peers.is_reachable(PEER, 14_150_000));
}

#[test]
fn extreme_peer_clock_counts_as_skewed() {
    let mut peers = Peers::default();
    peers.record_heartbeat(PEER, 0, heartbeat(1 << 63, u64::MAX));
    assert!(!peers.can_trust_clock(0, 0), "either of two disagreeing clocks may be wrong");
    peers.record_heartbeat(NodeId(3), 0, heartbeat(0, 0));
    assert!(peers.can_trust_clock(0, 0));
    assert!(peers.delay_us(PEER, 1, 0, 1 << 63).is_some());
}

#[test]
fn minority_clock_is_not_trusted() {
    let mut peers = Peers::default();
    for node in 2..=4 {
        peers.record_heartbeat(NodeId(node), 0, heartbeat(4_600_000, 0));
    }
    assert_eq!(peers.skew_ms(0, 1_000_000), 3_600_000);
    assert!(!peers.can_trust_clock(0, 1_000_000));
    assert!(peers.can_trust_clock(0, 4_600_100), "the local clock was corrected");
    let mut peers = Peers::default();
    peers.record_heartbeat(NodeId(2), 0, heartbeat(4_600_000, 0));
    peers.record_heartbeat(NodeId(3), 0, heartbeat(1_000_001, 0));
    assert!(peers.can_trust_clock(0, 1_000_000), "only a peer's clock is wrong");
    peers.check_clock(0, 1_000_000);
    peers.retain(|node| node == NodeId(2));
    assert!(peers.can_trust_clock(0, 1_000_000), "the local clock was just confirmed");
    assert!(
        !peers.can_trust_clock(0, 900_000),
        "the local clock has jumped since it was confirmed"
    );
    assert!(!peers.can_trust_clock(0, 4_600_000 - 2 * SKEW_MAX_MS));
}

#[test]
fn extreme_clock_values_do_not_panic() {
    for wall_ms in [0, i64::MAX as u64, 1 << 63, u64::MAX] {
        let mut peers = Peers::default();
        peers.record_heartbeat(PEER, 0, heartbeat(wall_ms, u64::MAX));
        peers.record_heartbeat(NodeId(3), 0, heartbeat(wall_ms, 0));
        assert!(!peers.can_trust_clock(0, 1_000_000));
    }
}

#[test]
fn message_delay_excludes_clock_offset() {
    let peers = peers_with_regular_heartbeats(10);
    assert_eq!(peers.delay_us(PEER, 1, 10_000_000, 77 + 10_000_000), Some(0));
    assert_eq!(peers.delay_us(PEER, 1, 10_400_000, 77 + 10_000_000), Some(400_000));
    assert_eq!(peers.delay_us(NodeId(9), 1, 0, 0), None);
}

#[test]
fn round_trip_needs_an_echo_between_the_current_processes() {
    // The clock of the peer is 9 s ahead. Its heartbeats take 300 ms, and those to it 100 ms.
    let (mut peers, mut remote) = (Peers::default(), Peers::default());
    remote.record_heartbeat(NodeId(1), 9_100_000, Heartbeat { birth: 5, ..heartbeat(0, 0) });
    peers.record_heartbeat(PEER, 400_000, heartbeat(0, 9_100_000));
    let echo = remote.echo(NodeId(1)).unwrap();
    peers.record_echo(PEER, 6, echo);
    assert_eq!(peers.round_trip_us(PEER), None, "this node has restarted");
    peers.record_echo(PEER, 5, echo);
    assert_eq!(peers.round_trip_us(PEER), Some(400_000));
    peers.record_heartbeat(PEER, 20_000_000, Heartbeat { birth: 2, ..heartbeat(0, 0) });
    assert_eq!(peers.round_trip_us(PEER), None, "the peer has restarted");
}

#[test]
fn queued_heartbeats_are_not_reported_as_skew() {
    let mut peers = Peers::default();
    let others = [PEER, NodeId(3)];
    others.into_iter().for_each(|node| peers.expect(node, 0));
    for (sent_ms, received_ms) in [(0, 0), (100, 3100)] {
        let (monotonic_us, wall_ms) = (received_ms * 1000, 1_000_000 + received_ms);
        peers.tick(monotonic_us);
        for node in others {
            peers.record_heartbeat(
                node,
                monotonic_us,
                heartbeat(1_000_000 + sent_ms, sent_ms * 1000),
            );
        }
        peers.check_clock(monotonic_us, wall_ms);
        assert_eq!(peers.own_clock_skew_ms(monotonic_us, wall_ms), Some(0));
        assert_eq!(peers.peer_clock_skew_ms(PEER, monotonic_us), Some(0));
    }
}

#[test]
fn peer_restart_resets_delay_baseline() {
    // A restart resets the peer's monotonic clock. With the old baseline, the requests that it
    // forwards would appear to be hours old.
    let mut peers = peers_with_regular_heartbeats(10);
    assert_eq!(
        peers.delay_us(PEER, 2, 10_500_000, 0),
        None,
        "the new process has not sent a heartbeat yet"
    );
    peers.record_heartbeat(PEER, 10_500_000, Heartbeat { birth: 2, ..heartbeat(1000, 3) });
    assert_eq!(peers.delay_us(PEER, 2, 10_500_100, 103), Some(0));
    assert_eq!(
        peers.delay_us(PEER, 1, 10_500_100, 9_000_000),
        None,
        "the message is from the previous process"
    );
    peers.record_heartbeat(PEER, 10_500_200, heartbeat(1000, 9_000_000));
    assert_eq!(peers.delay_us(PEER, 2, 10_500_300, 303), Some(0));
}

#[test]
fn only_an_old_peer_gets_a_heartbeat_at_every_tick() {
    let mut peers = Peers::default();
    let nodes = || (2..42).map(NodeId);
    nodes().for_each(|node| peers.expect(node, 0));
    let mut counts = BTreeMap::<NodeId, u32>::new();
    for now_us in (0..100).map(|tick| tick * HEARTBEAT_US) {
        peers.tick(now_us);
        for node in peers.start_probes(NodeId(1), now_us) {
            *counts.entry(node).or_default() += 1;
            peers.record_heartbeat(node, now_us, heartbeat(1000, now_us));
            if node != PEER {
                peers.record_version(node, ClusterVersion::V3, false);
            }
        }
    }
    assert_eq!(counts.remove(&PEER), Some(100));
    assert!(counts.values().all(|count| (3..=4).contains(count)), "{counts:?}");
    assert!(nodes().all(|node| peers.is_reachable(node, 100 * HEARTBEAT_US)));
}
