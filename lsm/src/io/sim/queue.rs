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
    waiting: Vec<Request>,
    done: Vec<Completion>,
}

impl SimQueue {
    pub(super) fn new(depth: usize, seed: u64) -> SimQueue {
        let random = Random::new(seed);
        SimQueue { depth: depth.max(1), random, waiting: Vec::new(), done: Vec::new() }
    }

    /// Executes one randomly chosen pending request.
    fn execute_one(&mut self) {
        let index = self.random.below(self.waiting.len() as u64) as usize;
        let mut request = self.waiting.swap_remove(index);
        let result = execute_blocking(&mut request, 0);
        self.done.push(Completion::from_request(request, result));
    }
}

impl Queue for SimQueue {
    fn push(&mut self, request: Request) {
        if self.waiting.len() >= self.depth {
            self.execute_one();
        }
        self.waiting.push(request);
    }

    fn submit(&mut self) {
        for _ in 0..self.waiting.len() {
            if self.random.one_in(2) {
                self.execute_one();
            }
        }
    }

    fn wait(&mut self) -> Option<Completion> {
        if !self.waiting.is_empty() && (self.done.is_empty() || self.random.one_in(2)) {
            self.execute_one();
        }
        if self.done.is_empty() {
            return None;
        }
        let index = self.random.below(self.done.len() as u64) as usize;
        Some(self.done.swap_remove(index))
    }

    fn in_flight(&self) -> usize {
        self.waiting.len() + self.done.len()
    }
}

impl Drop for SimQueue {
    fn drop(&mut self) {
        while !self.waiting.is_empty() {
            self.execute_one();
        }
    }
}
