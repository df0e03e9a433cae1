//! Faults of the network and of the clocks, which overlap with the other faults of a round.

use super::{EFFECT_TIMEOUT, Injector};
use crate::schedule::NetworkFault;
use crate::system::Result;

/// Begins a fault. The round ends it.
pub(super) fn disturb(injector: &mut Injector<'_>, fault: NetworkFault) -> Result<()> {
    let (members, count) = injector.draw_members();
    let (some, others) = members.split_at(count);
    match fault {
        NetworkFault::Partition => {
            injector.cluster.note(format!("{fault:?} between machines {some:?} and {others:?}"));
            injector.network.cut(some, others)?;
            injector.network.cut(others, some)
        }
        NetworkFault::OneWayPartition => {
            injector.cluster.note(format!("{fault:?} from machines {some:?} to {others:?}"));
            injector.network.cut(some, others)
        }
        NetworkFault::Delay => {
            let delay_ms = 20 + injector.random.below(300);
            injector.cluster.note(format!("{fault:?} of {delay_ms} ms from machines {some:?}"));
            injector.network.delay(some, delay_ms)
        }
        NetworkFault::ClockSkew => {
            // Only one clock is wrong, because the manual assumes a correct majority.
            let (victim, skew_s) = (some[0], *injector.random.pick(&[-3600, -90, -3, 3, 90, 3600]));
            injector.cluster.note(format!("{fault:?} of {skew_s} s on machine {victim}"));
            injector.cluster.machines[victim].set_clock_skew(skew_s)?;
            let is_reported = injector.cluster.watch(EFFECT_TIMEOUT, |cluster| {
                let status = cluster.local_status(victim);
                status.is_some_and(|(node, _)| (node.clock_skew_ms - skew_s * 1000).abs() < 1000)
            })?;
            injector.count(fault, is_reported);
            Ok(())
        }
    }
}
