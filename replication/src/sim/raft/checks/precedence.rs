//! The graph of which operations must precede which. They have a serial order if it has no cycle.

use crate::sim::raft::history::Call;

/// The first nodes are the calls. Each further one is the moment at which a call ended, so that
/// real time needs only a linear number of edges.
pub(super) struct Precedence<'a> {
    calls: &'a [Call],
    successors: Vec<Vec<usize>>,
}

impl<'a> Precedence<'a> {
    /// Orders each call, unless it is a session read, after those that ended before it began.
    pub(super) fn in_real_time(calls: &'a [Call]) -> Precedence<'a> {
        let mut graph = Precedence { calls, successors: vec![Vec::new(); 2 * calls.len() + 1] };
        let mut ends: Vec<(u64, usize)> = calls.iter().map(|it| it.end_us).zip(0..).collect();
        ends.sort_unstable();
        for (moment, (_, index)) in (calls.len() + 1..).zip(&ends) {
            graph.add(moment - 1, moment);
            graph.add(*index, moment);
        }
        for (index, call) in calls.iter().enumerate().filter(|it| !it.1.is_session_read()) {
            graph.add(calls.len() + ends.partition_point(|it| it.0 < call.begin_us), index);
        }
        graph
    }

    pub(super) fn add(&mut self, earlier: usize, later: usize) {
        if earlier != later {
            self.successors[earlier].push(later);
        }
    }

    /// Fails with the calls of a cycle, if there is one.
    pub(super) fn check(mut self) -> Result<(), String> {
        let mut is_on_path = vec![false; self.successors.len()];
        for start in 0..self.calls.len() {
            let mut path = vec![start];
            while let Some(&node) = path.last() {
                let next = self.successors[node].pop();
                is_on_path[node] = next.is_some();
                match next {
                    Some(next) if is_on_path[next] => {
                        let cycle = path.into_iter().skip_while(|it| *it != next);
                        let cycle: Vec<&Call> = cycle.filter_map(|it| self.calls.get(it)).collect();
                        let first =
                            cycle[0].failure("each of these must precede the next, in a cycle");
                        return Err(cycle[1..]
                            .iter()
                            .fold(first, |text, it| format!("{text}\n  {it}")));
                    }
                    Some(next) => path.push(next),
                    None => _ = path.pop(),
                }
            }
        }
        Ok(())
    }
}
