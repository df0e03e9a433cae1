//! The [`Queue`] of the simulated disk. It executes requests and returns completions in a random
//! order determined by its seed.
//!
//! A request takes effect when it is executed: in `submit`, in `wait`, in `push` when the queue is
//! full, or on drop. A request that has not executed when the process is killed has no effect.

use crate::io::{Completion, Queue, Request, execute_blocking};
use treering_random::Random;

#[derive(Debug)]
pub(super) struct SimQueue {
    depth: usize,
    random: Random,
    pending: Vec<Request>,
    completed: Vec<Completion>,
}

impl SimQueue {
    pub(super) fn new(depth: usize, seed: u64) -> SimQueue {
        let random = Random::new(seed);
        SimQueue { depth: depth.max(1), random, pending: Vec::new(), completed: Vec::new() }
    }

    /// Executes one randomly chosen pending request.
    fn execute_one(&mut self) {
        let index = self.random.below(self.pending.len() as u64) as usize;
        let mut request = self.pending.swap_remove(index);
        let result = execute_blocking(&mut request, 0);
        self.completed.push(Completion::from_request(request, result));
    }
}

impl Queue for SimQueue {
    fn push(&mut self, request: Request) {
        if self.pending.len() >= self.depth {
            self.execute_one();
        }
        self.pending.push(request);
    }

    fn submit(&mut self) {
        for _ in 0..self.pending.len() {
            if self.random.one_in(2) {
                self.execute_one();
            }
        }
    }

    fn wait(&mut self) -> Option<Completion> {
        if !self.pending.is_empty() && (self.completed.is_empty() || self.random.one_in(2)) {
            self.execute_one();
        }
        if self.completed.is_empty() {
            return None;
        }
        let index = self.random.below(self.completed.len() as u64) as usize;
        Some(self.completed.swap_remove(index))
    }

    fn in_flight(&self) -> usize {
        self.pending.len() + self.completed.len()
    }
}

impl Drop for SimQueue {
    fn drop(&mut self) {
        while !self.pending.is_empty() {
            self.execute_one();
        }
    }
}
