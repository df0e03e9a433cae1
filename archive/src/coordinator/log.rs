//! Extends the log of a raft keyspace to each survey.

use super::errors::Source;
use super::holds::Survey;
use super::scope::Scope;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::span::{Span, widen};
use crate::format::catalog::{Chain, Keyspace};
use crate::repository::tree;
use crate::worker::task::{LogRange, Logged, Task};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::watch::Receiver;

/// The most tablets in one task.
const RANGE_COUNT_MAX: usize = 1024;
/// A node gives up its other tablets after this many failed reads, each of which may be slow.
const FAILURE_COUNT_MAX: usize = 3;

pub(super) struct Log<'a>(pub(super) Scope<'a>);

async fn next_survey(surveys: &mut Receiver<Rc<Survey>>) -> Rc<Survey> {
    match surveys.changed().await {
        Ok(()) => Rc::clone(&surveys.borrow_and_update()),
        // The keyspace was dropped.
        Err(_) => std::future::pending().await,
    }
}

impl Log<'_> {
    /// Starts a chain at the present, unless one is open.
    pub(super) async fn open_chain(&self) {
        let Scope { context, holds, draft, keyspace, definition, .. } = self.0;
        let (mut surveys, shift) = (holds.subscribe(keyspace), context.shift(keyspace));
        if draft.keyspace(keyspace, |it| it.open.as_ref().is_some_and(|it| it.shift != shift)) {
            draft.keyspace(keyspace, Keyspace::close_chain);
        }
        while draft.keyspace(keyspace, |it| it.open.is_none()) {
            let survey = match definition.is_raft() {
                true => next_survey(&mut surveys).await,
                false => Rc::default(),
            };
            let positions: Option<Vec<u64>> = survey.latest.iter().copied().collect();
            let chain = positions.map(|positions| Chain {
                positions,
                end: survey.closed,
                shift,
                ..Chain::default()
            });
            draft.keyspace(keyspace, |it| chain.map(|chain| it.open_chain(chain)));
        }
    }

    /// Returns the error that ends the chain.
    pub(super) async fn run(&self) -> Error {
        let Scope { context, holds, keyspace, definition, .. } = self.0;
        let mut surveys = holds.subscribe(keyspace);
        loop {
            match self.advance(&*next_survey(&mut surveys).await).await {
                Ok(()) => context.errors.clear(Source::Log(keyspace)),
                Err(error) if error.kind == ErrorKind::Gap || error.is_bad_file() => return error,
                Err(error) => {
                    let error = error.in_context(format!("keyspace {:?}", definition.name));
                    context.errors.set(Source::Log(keyspace), &error);
                    context.pause().await;
                    surveys.mark_changed();
                }
            }
        }
    }

    async fn advance(&self, survey: &Survey) -> Result<()> {
        let Scope { context, draft, dispatcher, keyspace, definition, .. } = self.0;
        if draft.chain(keyspace, |it| it.true_end.is_some() && it.end <= survey.closed) {
            return Err(ErrorKind::Gap.with_message("the cluster time had gone back"));
        }
        let (sequence, mut shares) = (draft.begin_upload(), BTreeMap::<u64, Vec<_>>::new());
        // The chain, the survey and the definition each follow a split at their own time.
        let latest = widen(&survey.latest, definition.tablets as usize);
        let positions = draft.chain(keyspace, |chain| {
            chain.positions = widen(&chain.positions, latest.len());
            chain.positions.clone()
        });
        let (count, latest) = (positions.len() as u32, widen(&latest, positions.len()));
        for (tablet, (after, latest)) in positions.into_iter().zip(latest).enumerate() {
            if let Some(until) = latest.filter(|until| after < *until) {
                let span = Span::tablet(tablet as u32, count);
                let node = dispatcher.choose(keyspace, span.first_token(), 0)?;
                shares.entry(node).or_default().push((tablet, LogRange { span, after, until }));
            }
        }
        let uploads = shares.into_iter().map(|(node, share)| self.upload(*sequence, node, share));
        let errors = join_all(uploads).await.into_iter().filter_map(Result::err);
        let error = errors.max_by_key(|error| error.kind == ErrorKind::Gap);
        if error.is_none() && survey.latest.iter().all(Option::is_some) {
            draft.chain(keyspace, |chain| chain.extend_to(survey.closed));
            draft.changed.notify_one();
            if draft.chain(keyspace, |chain| chain.is_restorable()) {
                context.errors.clear(Source::Backlog(keyspace));
            }
        }
        let tidied = self.tidy(*sequence).await;
        error.map_or(tidied, Err)
    }

    /// Has one node upload its tablets. One that fails does not stop the others.
    async fn upload(
        &self,
        sequence: u64,
        node: u64,
        mut share: Vec<(usize, LogRange)>,
    ) -> Result<()> {
        let Scope { context, draft, dispatcher, keyspace, .. } = self.0;
        let (mut result, mut failure_count) = (Ok(()), 0);
        while !share.is_empty() && failure_count < FAILURE_COUNT_MAX {
            let ranges = share.iter().take(RANGE_COUNT_MAX).map(|it| it.1.clone()).collect();
            let destination = context.destination(sequence);
            let task = match context.shift(keyspace) {
                None => Task::Log { destination, keyspace, ranges },
                Some(shift) => Task::ShiftedLog { destination, keyspace, ranges, shift },
            };
            let logged: Logged = dispatcher.send(node, &task).await?;
            draft.chain(keyspace, |chain| {
                chain.log.extend(logged.node);
                chain.new_files += u64::from(logged.node.is_some());
                chain.new_bytes += logged.node.map_or(0, |node| node.file.bytes);
                for ((tablet, range), (position, _)) in share.iter_mut().zip(&logged.positions) {
                    (chain.positions[*tablet], range.after) = (*position, *position);
                }
            });
            for ((_, range), (_, error)) in share.iter_mut().zip(logged.positions) {
                match error {
                    Some(error) if error.kind == ErrorKind::Gap => return Err(error),
                    Some(error) => {
                        failure_count += usize::from(dispatcher.blame(node, keyspace, &range.span));
                        (range.until, result) = (0, Err(error));
                    }
                    None => {}
                }
            }
            share.retain(|(_, range)| range.after < range.until);
        }
        result
    }

    /// Removes the files that precede the oldest base, and moves others into indexes.
    async fn tidy(&self, sequence: u64) -> Result<()> {
        let Scope { context, draft, keyspace, .. } = self.0;
        let start = |chain: &Chain| chain.bases.first().map_or(0, |base| base.start);
        let (mut log, limit) = draft.chain(keyspace, |chain| (chain.log.clone(), start(chain)));
        if tree::is_tidy(&log, limit) {
            return Ok(());
        }
        let repository = context.checked_repository().await?;
        tree::trim(&repository, &mut log, limit).await?;
        tree::fold(&repository, sequence, &mut log).await?;
        draft.chain(keyspace, |chain| chain.log = log);
        Ok(())
    }
}
