//! Takes the bases of a keyspace. Each builds on the slices of the one before it.

use super::context::Context;
use super::errors::Source;
use super::scope::Scope;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::span::Span;
use crate::base::time::{SETBACK_MS_MAX, version_of};
use crate::format::catalog::{Base, Chain};
use crate::format::file::Node;
use crate::format::shift::time_of;
use crate::format::slice::Slice;
use crate::repository::tree;
use crate::worker::task::{Copied, LANE_COUNT, Task};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::VecDeque;
use tokio::time::Instant;
use treering_client::unstable::tablet_of;

/// A page ends with the part in which it reaches this many slices, or the age of a round.
const PAGE_SLICE_COUNT: usize = 1024;

pub(super) struct Bases<'a>(pub(super) Scope<'a>);

/// Reads the reusable slices of the previous base, part by part.
struct Previous {
    pages: VecDeque<Node>,
    slices: VecDeque<Slice>,
}

impl Previous {
    async fn take(&mut self, context: &Context<'_>, part: &Span) -> Result<Vec<Slice>> {
        while let Some(page) = self.pages.front().filter(|it| it.first <= part.last_token()) {
            let repository = context.checked_repository().await?;
            self.slices.extend(repository.read_json::<Vec<Slice>>(&page.file.name()).await?);
            self.pages.pop_front();
        }
        let count = self.slices.partition_point(|slice| part.ends_after(&slice.span.start));
        let is_inside = |slice: &Slice| part.intersect(&slice.span).as_ref() == Some(&slice.span);
        Ok(self.slices.drain(..count).filter(|it| it.is_reusable() && is_inside(it)).collect())
    }
}

impl Bases<'_> {
    /// Returns the error that ends the chain.
    pub(super) async fn run(&self) -> Error {
        let Scope { context, draft, keyspace, definition, .. } = self.0;
        loop {
            // Otherwise all further backups would get times in the future.
            let limit = version_of(context.host.now_ms() + SETBACK_MS_MAX);
            if !definition.is_raft()
                && draft.chain(keyspace, |it| it.end > limit || it.true_end.is_some())
            {
                return ErrorKind::Gap.with_message("the cluster time has gone back");
            }
            let result = match draft.chain(keyspace, |chain| self.due_base(chain)) {
                Some(base) => self.complete(base).await,
                None => Ok(()),
            };
            match result {
                Ok(()) => context.errors.clear(Source::Base(keyspace)),
                Err(error) if error.is_bad_file() => return error,
                Err(error) => self.report(error),
            }
            context.pause().await;
        }
    }

    fn report(&self, error: Error) {
        let Scope { context, keyspace, definition, .. } = self.0;
        let error = error.in_context(format!("the base of keyspace {:?}", definition.name));
        context.errors.set(Source::Base(keyspace), &error);
    }

    /// Begins a base if one is due, and returns the one in progress.
    fn due_base(&self, chain: &mut Chain) -> Option<Base> {
        let Scope { context, definition, .. } = self.0;
        let (settings, now) = (&context.settings, version_of(context.host.now_ms()));
        let is_old =
            |it: &Base| now.abs_diff(it.start) >= version_of(settings.backup_interval_ms());
        let (is_due, start) = match definition.is_raft() {
            true => (chain.has_long_log(settings.keep_ms), chain.end),
            false => (chain.bases.last().is_none_or(is_old), now),
        };
        if is_due && chain.pending.is_none() {
            chain.pending = Some(Base { start, end: start, ..Base::default() });
            (chain.new_files, chain.new_bytes) = (0, 0);
        }
        chain.pending.clone()
    }

    async fn complete(&self, mut base: Base) -> Result<()> {
        let Scope { context, holds, draft, keyspace, definition, .. } = self.0;
        let sequence = draft.begin_upload();
        if let Some(first) = base.pages.last().map_or(Some(0), |page| page.last.checked_add(1)) {
            self.copy_from(first, *sequence, &mut base).await?;
        }
        let repository = context.checked_repository().await?;
        base.pages = vec![tree::join(&repository, *sequence, &base.pages).await?];
        draft.chain(keyspace, |chain| {
            if !definition.is_raft() {
                base.end =
                    base.end.max(chain.end + 1000).max(version_of(context.host.now_ms() + 1));
                chain.extend_to(base.end);
            }
            chain.pending = None;
            chain.bases.push(base);
        });
        draft.changed.notify_one();
        // The base is restorable only once the log has passed its end.
        holds.hurry(keyspace);
        Ok(())
    }

    /// Adds the parts from the token `first` on.
    async fn copy_from(&self, mut first: u64, sequence: u64, base: &mut Base) -> Result<()> {
        let Scope { context, draft, keyspace, definition, .. } = self.0;
        let pages = draft.chain(keyspace, |chain| chain.bases.last().map(|it| it.pages.clone()));
        let repository = context.checked_repository().await?;
        let pages = tree::search(&repository, pages.unwrap_or_default(), (first, u64::MAX)).await?;
        let previous = Previous { pages: pages.into(), slices: VecDeque::new() };
        let count = definition.tablets.max(context.host.part_count_min());
        // The earlier pages can end within a part, if this node has not learned of a split yet.
        let rest = Span::tokens(first, u64::MAX);
        let parts = (0..count).filter_map(|it| Span::tablet(it, count).intersect(&rest));
        let copies = stream::try_unfold((previous, parts), async |(mut previous, mut parts)| {
            let Some(span) = parts.next() else {
                return Ok(None);
            };
            let reusable = self.retry(async || previous.take(context, &span).await).await?;
            Ok(Some((self.copy_part(sequence, span, reusable), (previous, parts))))
        });
        let depth = 2 * LANE_COUNT * context.host.live_nodes().len().max(1);
        let mut copies = copies.try_buffered(depth).boxed_local();
        let (mut slices, mut page_started) = (Vec::new(), Instant::now());
        while let Some(part) = copies.try_next().await? {
            context.errors.clear(Source::Base(keyspace));
            let mut last = first;
            for Copied { slice, version, uploaded_bytes } in part {
                base.end = base.end.max(time_of(context.shift(keyspace), version));
                last = slice.span.last_token();
                base.bytes += slice.files().map(|file| file.bytes).sum::<u64>();
                base.uploaded_bytes += uploaded_bytes;
                slices.extend((!slice.layers.is_empty()).then_some(slice));
            }
            let is_old = page_started.elapsed() >= context.settings.round();
            if last == u64::MAX || slices.len() >= PAGE_SLICE_COUNT || is_old {
                let write = async || {
                    let repository = context.checked_repository().await?;
                    tree::fold(&repository, sequence, &mut base.pages).await?;
                    repository.write_json(sequence, &slices).await
                };
                let file = self.retry(write).await?;
                slices.clear();
                base.bytes += file.bytes;
                base.uploaded_bytes += file.bytes;
                base.pages.push(Node { file, height: 0, first, last });
                draft.chain(keyspace, |chain| chain.pending = Some(base.clone()));
                (first, page_started) = (last.wrapping_add(1), Instant::now());
            }
        }
        Ok(())
    }

    /// Updates the `reusable` slices, and fills the ranges between them with new ones.
    async fn copy_part(
        &self,
        sequence: u64,
        mut rest: Span,
        reusable: Vec<Slice>,
    ) -> Result<Vec<Copied>> {
        let (mut reusable, mut copies) = (reusable.into_iter().peekable(), Vec::new());
        loop {
            let previous =
                reusable.next_if(|it| it.span.start == rest.start).unwrap_or_else(|| {
                    let end =
                        reusable.peek().map(|next| next.span.start.clone()).or(rest.end.clone());
                    Slice { span: Span::new(rest.start.clone(), end), ..Slice::default() }
                });
            let copied = self.copy_slice(sequence, previous).await?;
            let next = copied.slice.span.end.clone().filter(|end| rest.ends_after(end));
            copies.push(copied);
            let Some(next) = next else { return Ok(copies) };
            rest.start = next;
        }
    }

    async fn copy_slice(&self, sequence: u64, previous: Slice) -> Result<Copied> {
        let Scope { context, dispatcher, keyspace, definition, .. } = self.0;
        let (token, has_digests) = (previous.span.first_token(), !definition.is_raft());
        let task = Task::Slice {
            destination: context.destination(sequence),
            keyspace,
            has_digests,
            previous,
        };
        // The parts in flight may all belong to one tablet, so its replicas share them.
        let part_count = context.host.part_count_min();
        let parts_per_tablet = part_count.div_ceil(definition.tablets.max(1));
        let turn = tablet_of(token, part_count as usize) % parts_per_tablet as usize;
        let attempt = async || {
            let result = dispatcher.send(dispatcher.choose(keyspace, token, turn)?, &task).await;
            // A worker replaces bad files itself, so none of its errors ends the chain.
            result.map_err(|error| ErrorKind::Unavailable.with_message(error))
        };
        match attempt().await {
            // Another node gets the second attempt at once.
            Err(_) => self.retry(attempt).await,
            copied => copied,
        }
    }

    /// Repeats a step until it succeeds or finds a bad file, so that no upload in flight is lost.
    async fn retry<T>(&self, mut step: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let Scope { context, .. } = self.0;
        loop {
            match step().await {
                Err(error) if !error.is_bad_file() => self.report(error),
                result => return result,
            }
            context.pause().await;
        }
    }
}
