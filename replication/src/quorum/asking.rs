//! Questions to other replicas that are asked until they are answered, or until it is no use any
//! more.
//!
//! For the work behind the scenes, which has time. Requests of clients keep their own times
//! (`writing`, `reading`).

use super::exchange::Step;
use super::message::{Joined, Message, Records};
use super::{Quorum, RESEND_US};
use crate::base::ids::NodeId;
use crate::engine::EngineContext;
use crate::version::{Dot, Watermark};
use bytes::Bytes;
use std::collections::BTreeMap;

/// After so long without an answer the one who asked is told that there is none.
const GIVE_UP_US: u64 = 3_000_000;

/// What the answer is for.
#[derive(Clone, Debug)]
pub(super) enum Topic {
    Exchange(u64, Step),
    Hints(NodeId, Vec<Bytes>),
    Begin(u64),
    Left(u64, NodeId),
    Sync(u64),
    Copy(u64),
    DiskProbe(NodeId),
}

/// An answer.
#[derive(Debug)]
pub(super) enum Reply {
    Joined(Joined),
    Page(Option<(Records, Option<Bytes>)>),
    Sums(Vec<u64>, Watermark),
    Difference { records: Records, wanted: Vec<Bytes>, until: Option<Bytes>, floor: Watermark },
    Begun { last: Vec<Dot>, wall_ms: u64, has_graves: bool },
}

#[derive(Debug)]
struct Question {
    to: NodeId,
    message: Vec<u8>,
    topic: Topic,
    resend_us: u64,
    give_up_us: u64,
}

/// All that are open.
#[derive(Debug, Default)]
pub(super) struct Questions {
    open: BTreeMap<u64, Question>,
}

/// Returns the retransmission timeout of a message: 1/16 s more for each full MiB.
fn timeout_us(message: &[u8]) -> u64 {
    RESEND_US + (message.len() as u64 >> 20) * 62_500
}

impl Quorum {
    /// Asks; `message` makes the question out of its id.
    pub(super) fn ask(
        &mut self,
        scope: &mut EngineContext<'_>,
        to: NodeId,
        topic: Topic,
        message: impl FnOnce(u64) -> Message,
    ) {
        let id = self.next_id();
        let message = message(id).encode();
        scope.send(to, &message);
        let resend_us = scope.now.steady_us + timeout_us(&message) + scope.budgets.write_delay_us();
        let give_up_us = scope.now.steady_us + GIVE_UP_US;
        let question = Question { to, message, topic, resend_us, give_up_us };
        self.questions.open.insert(id, question);
    }

    /// An answer has come; to a question that is closed it is dropped.
    pub(super) fn answered(
        &mut self,
        scope: &mut EngineContext<'_>,
        from: NodeId,
        id: u64,
        reply: Reply,
    ) {
        if self.questions.open.get(&id).is_none_or(|question| question.to != from) {
            return;
        }
        if let Some(question) = self.questions.open.remove(&id) {
            self.close(scope, question, Some(reply));
        }
    }

    pub(super) fn sweep_questions(&mut self, scope: &mut EngineContext<'_>) {
        let now = scope.now.steady_us;
        let mut given_up = Vec::new();
        for (id, question) in &mut self.questions.open {
            if question.give_up_us <= now {
                given_up.push(*id);
            } else if question.resend_us <= now {
                question.resend_us = scope.now.steady_us
                    + timeout_us(&question.message)
                    + scope.budgets.write_delay_us();
                scope.send(question.to, &question.message);
            }
        }
        for id in given_up {
            if let Some(question) = self.questions.open.remove(&id) {
                self.close(scope, question, None);
            }
        }
    }

    fn close(&mut self, scope: &mut EngineContext<'_>, question: Question, reply: Option<Reply>) {
        match question.topic {
            Topic::Exchange(id, step) => self.exchange_answered(scope, id, step, reply),
            Topic::Hints(node, hints) => self.hints_answered(scope, node, hints, reply),
            Topic::Begin(round) => self.round_begun(scope, round, reply),
            Topic::Left(round, node) => {
                let has_left = matches!(reply, Some(Reply::Joined(Joined::Yes { .. })));
                self.leaver_answered(scope, round, node, has_left);
            }
            Topic::Sync(round) => {
                let is_synced = matches!(reply, Some(Reply::Joined(Joined::Yes { .. })));
                self.round_synced(scope, round, is_synced);
            }
            Topic::Copy(copy) => self.copy_answered(scope, copy, reply),
            Topic::DiskProbe(node) => {
                let result = match reply {
                    Some(Reply::Joined(joined)) => Some(joined),
                    _ => None,
                };
                self.disk_probed(scope, node, result);
            }
        }
    }
}
