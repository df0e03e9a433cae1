//! A minimum-cost maximum-flow solver, used to assign and order the replicas of tablets.
//!
//! It uses the primal-dual method, which suits these networks: costs are 0 or 1, and nearly all
//! capacities are 1. There is one phase per distinct shortest-path cost, in practice 2 or 3. Each
//! phase is a maximum-flow problem, solved with the blocking flows of Dinic (1970), which are fast
//! on unit networks (Even and Tarjan, 1975). The vertex potentials of Edmonds and Karp (1972) keep
//! all reduced costs non-negative, so shortest paths can be found with a bucket queue.
//!
//! Guarantees:
//! 1. The result is a maximum flow of minimum cost.
//! 2. The same edges in the same order give the same flow.
//!
//! Negative costs are not supported.

use std::cmp::min;

/// The level of an unreachable vertex.
const UNREACHED: u32 = u32::MAX;

/// A flow network. Add the edges, call `run`, then read the flow of each edge.
pub(super) struct Network {
    vertex_count: usize,
    /// The head vertex of each residual edge. Edge `2 * i` is the i-th added edge, and `2 * i + 1`
    /// is its reverse.
    heads: Vec<u32>,
    /// The residual capacity of each residual edge.
    residual: Vec<u32>,
    /// The cost of each added edge.
    costs: Vec<i8>,
    /// The adjacency index: the edges out of vertex `v` are `outgoing[starts[v]..starts[v + 1]]`.
    starts: Vec<u32>,
    outgoing: Vec<u32>,
    potentials: Vec<i32>,
    levels: Vec<u32>,
    /// For each vertex, the position of the next edge to try in the current blocking flow.
    cursors: Vec<u32>,
}

impl Network {
    pub(super) fn new(vertex_count: usize) -> Network {
        Network {
            vertex_count,
            heads: Vec::new(),
            residual: Vec::new(),
            costs: Vec::new(),
            starts: Vec::new(),
            outgoing: Vec::new(),
            potentials: Vec::new(),
            levels: Vec::new(),
            cursors: Vec::new(),
        }
    }

    /// Adds an edge and returns its index. An edge of capacity 0 has an index too, but never
    /// carries flow.
    pub(super) fn add_edge(&mut self, tail: usize, head: usize, capacity: u32, cost: i8) -> usize {
        debug_assert!(cost >= 0 && tail < self.vertex_count && head < self.vertex_count);
        self.heads.push(head as u32);
        self.heads.push(tail as u32);
        self.residual.push(capacity);
        self.residual.push(0);
        self.costs.push(cost);
        self.costs.len() - 1
    }

    /// Returns the flow on an added edge.
    pub(super) fn flow(&self, edge: usize) -> u32 {
        self.residual[2 * edge + 1]
    }

    /// Computes a minimum-cost maximum flow from `source` to `sink` and returns its value.
    pub(super) fn run(&mut self, source: usize, sink: usize) -> u64 {
        self.build_adjacency();
        self.potentials = vec![0; self.vertex_count];
        self.levels = vec![UNREACHED; self.vertex_count];
        let mut total_flow = 0;
        while self.update_potentials(source, sink) {
            while self.build_levels(source, sink) {
                total_flow += self.blocking_flow(source, sink);
            }
        }
        total_flow
    }

    /// Groups the edges by tail vertex, keeping their insertion order.
    fn build_adjacency(&mut self) {
        let mut starts = vec![0u32; self.vertex_count + 1];
        let tail = |edge: usize| self.heads[edge ^ 1] as usize;
        for edge in 0..self.heads.len() {
            starts[tail(edge) + 1] += 1;
        }
        for vertex in 0..self.vertex_count {
            starts[vertex + 1] += starts[vertex];
        }
        let mut next = starts.clone();
        let mut outgoing = vec![0u32; self.heads.len()];
        for edge in 0..self.heads.len() {
            let slot = &mut next[tail(edge)];
            outgoing[*slot as usize] = edge as u32;
            *slot += 1;
        }
        (self.starts, self.outgoing) = (starts, outgoing);
    }

    fn edges_of(&self, vertex: usize) -> &[u32] {
        &self.outgoing[self.starts[vertex] as usize..self.starts[vertex + 1] as usize]
    }

    /// Returns the cost of an edge adjusted by the potentials of its ends. It is never negative for
    /// an edge with residual capacity.
    #[inline]
    fn reduced_cost(&self, tail: usize, edge: usize) -> i32 {
        let cost = i32::from(self.costs[edge / 2]);
        let cost = if edge & 1 == 0 { cost } else { -cost };
        cost + self.potentials[tail] - self.potentials[self.heads[edge] as usize]
    }

    /// Raises the potentials so that the shortest paths to the sink have reduced cost 0. Returns
    /// false if the sink is unreachable.
    fn update_potentials(&mut self, source: usize, sink: usize) -> bool {
        let mut distances = vec![i32::MAX; self.vertex_count];
        let mut buckets = vec![vec![source as u32]];
        distances[source] = 0;
        let mut distance = 0;
        while distance < buckets.len() && distances[sink] > distance as i32 {
            while let Some(vertex) = buckets[distance].pop() {
                let vertex = vertex as usize;
                if distances[vertex] != distance as i32 {
                    continue;
                }
                for &edge in self.edges_of(vertex) {
                    let edge = edge as usize;
                    let head = self.heads[edge] as usize;
                    if self.residual[edge] == 0 {
                        continue;
                    }
                    let reduced = self.reduced_cost(vertex, edge);
                    debug_assert!(
                        reduced >= 0,
                        "the potentials must keep reduced costs non-negative"
                    );
                    let new_distance = distance as i32 + reduced;
                    if new_distance < distances[head] {
                        distances[head] = new_distance;
                        let bucket = new_distance as usize;
                        if buckets.len() <= bucket {
                            buckets.resize(bucket + 1, Vec::new());
                        }
                        buckets[bucket].push(head as u32);
                    }
                }
            }
            distance += 1;
        }
        let sink_distance = distances[sink];
        if sink_distance == i32::MAX {
            return false;
        }
        for (potential, distance) in self.potentials.iter_mut().zip(distances) {
            *potential += min(distance, sink_distance);
        }
        true
    }

    /// Computes the BFS level of each vertex over the residual edges of reduced cost 0. Returns
    /// false if they do not reach the sink.
    fn build_levels(&mut self, source: usize, sink: usize) -> bool {
        self.levels.fill(UNREACHED);
        self.levels[source] = 0;
        let mut queue = Vec::with_capacity(self.vertex_count);
        queue.push(source as u32);
        let mut queue_index = 0;
        while queue_index < queue.len() && self.levels[sink] == UNREACHED {
            let vertex = queue[queue_index] as usize;
            queue_index += 1;
            for slot in self.starts[vertex]..self.starts[vertex + 1] {
                let edge = self.outgoing[slot as usize] as usize;
                let head = self.heads[edge] as usize;
                if self.residual[edge] > 0
                    && self.levels[head] == UNREACHED
                    && self.reduced_cost(vertex, edge) == 0
                {
                    self.levels[head] = self.levels[vertex] + 1;
                    queue.push(head as u32);
                }
            }
        }
        self.levels[sink] != UNREACHED
    }

    /// Sends a blocking flow through the level graph and returns its value.
    fn blocking_flow(&mut self, source: usize, sink: usize) -> u64 {
        self.cursors.clear();
        self.cursors.extend_from_slice(&self.starts[..self.vertex_count]);
        let mut total_flow = 0;
        let mut path: Vec<u32> = Vec::new();
        let mut vertex = source;
        loop {
            if vertex == sink {
                total_flow += self.augment(&mut path);
                vertex = path.last().map_or(source, |&edge| self.heads[edge as usize] as usize);
                continue;
            }
            if let Some(edge) = self.next_admissible_edge(vertex) {
                path.push(edge);
                vertex = self.heads[edge as usize] as usize;
                continue;
            }
            // This is a dead end, so remove the vertex from the level graph.
            self.levels[vertex] = UNREACHED;
            match path.pop() {
                Some(edge) => vertex = self.heads[edge as usize ^ 1] as usize,
                None => return total_flow,
            }
        }
    }

    /// Returns the next edge out of `vertex` that goes up one level and has residual capacity and
    /// reduced cost 0.
    fn next_admissible_edge(&mut self, vertex: usize) -> Option<u32> {
        while self.cursors[vertex] < self.starts[vertex + 1] {
            let edge = self.outgoing[self.cursors[vertex] as usize];
            let head = self.heads[edge as usize] as usize;
            if self.residual[edge as usize] > 0
                && self.levels[head] != UNREACHED
                && self.levels[head] == self.levels[vertex] + 1
                && self.reduced_cost(vertex, edge as usize) == 0
            {
                return Some(edge);
            }
            self.cursors[vertex] += 1;
        }
        None
    }

    /// Sends as much flow as possible along a path from source to sink, and returns the amount.
    /// Truncates the path before its first saturated edge.
    fn augment(&mut self, path: &mut Vec<u32>) -> u64 {
        let amount = path.iter().map(|&edge| self.residual[edge as usize]).min().unwrap_or(0);
        let mut unsaturated_len = path.len();
        for (index, &edge) in path.iter().enumerate().rev() {
            self.residual[edge as usize] -= amount;
            self.residual[edge as usize ^ 1] += amount;
            if self.residual[edge as usize] == 0 {
                unsaturated_len = index;
            }
        }
        path.truncate(unsaturated_len);
        u64::from(amount)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the value and cost of the minimum-cost maximum flow by enumerating all flows.
    fn brute_force(edges: &[(usize, usize, u32, i8)], vertices: usize) -> (i64, i64) {
        let mut best = (0, 0);
        let mut flow = vec![0u32; edges.len()];
        loop {
            let mut balance = vec![0i64; vertices];
            let mut cost = 0;
            for (&(tail, head, _, unit_cost), &amount) in edges.iter().zip(&flow) {
                balance[tail] -= i64::from(amount);
                balance[head] += i64::from(amount);
                cost += i64::from(unit_cost) * i64::from(amount);
            }
            let total_flow = balance[vertices - 1];
            let is_conserved = balance[1..vertices - 1].iter().all(|&net_flow| net_flow == 0);
            if is_conserved && (total_flow > best.0 || (total_flow == best.0 && cost < best.1)) {
                best = (total_flow, cost);
            }
            let mut digit = 0;
            loop {
                if digit == edges.len() {
                    return best;
                }
                flow[digit] += 1;
                if flow[digit] <= edges[digit].2 {
                    break;
                }
                flow[digit] = 0;
                digit += 1;
            }
        }
    }

    #[test]
    fn flow_matches_brute_force_optimum() {
        // Compare the value and cost with a brute-force search on small random networks.
        let mut random = treering_random::Random::new(7);
        let mut random_below = |bound: u64| random.below(bound);
        let mut flow_sum = 0;
        for _ in 0..1000 {
            let vertices = 4 + random_below(3) as usize;
            let edges: Vec<_> = (0..11)
                .map(|_| {
                    let tail = random_below(vertices as u64 - 1) as usize;
                    let head = 1 + random_below(vertices as u64 - 1) as usize;
                    (tail, head, 1 + u32::from(random_below(8) == 0), random_below(3) as i8)
                })
                .filter(|(tail, head, ..)| tail != head)
                .collect();
            let mut network = Network::new(vertices);
            for &(tail, head, capacity, cost) in &edges {
                network.add_edge(tail, head, capacity, cost);
            }
            let total_flow = network.run(0, vertices - 1) as i64;
            let cost = edges.iter().enumerate();
            let cost: i64 =
                cost.map(|(index, edge)| i64::from(edge.3) * i64::from(network.flow(index))).sum();
            assert_eq!((total_flow, cost), brute_force(&edges, vertices), "{edges:?}");
            flow_sum += total_flow;
        }
        assert!(flow_sum > 200, "the random networks carry too little flow to test the solver");
    }
}
