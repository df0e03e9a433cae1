//! `treering import`: parses the input on one thread, and writes it in batches on another.

use super::batch::Batch;
use super::compression::CORRUPTION;
use super::input::{Entry, InputError, InputOptions, Tallies};
use super::reader::{self, Order, Parsed, ReadError, Source, receive_batch};
use super::scheduler::Scheduler;
use super::{Format, SessionOptions, describe_rate, progress_counter};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use crate::base::system::until_interrupted;
use crate::base::text::counted;
use crate::connection::bulk_loads::has_loads;
use crate::connection::dynamodb::Catalog;
use crate::connection::routes::TabletCount;
use crate::connection::writer::Writer;
use futures_util::future::LocalBoxFuture;
use indicatif::ProgressBar;
use serde_json::json;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::mpsc;
use treering_client::proto::{RouteResponse, WriteOptions};

/// A smaller file has too few rows per tablet to gain from sorting.
const SORTED_FILE_BYTES_MIN: u64 = 8 << 20;

/// The arguments of `treering import`.
#[derive(clap::Args, Debug)]
pub(crate) struct Import {
    #[command(flatten)]
    session: SessionOptions,
    /// File to read; standard input if omitted or `-`
    file: Option<PathBuf>,
    /// Input format [default: from the file extension, or jsonl for standard input]
    #[arg(long, ignore_case = true)]
    format: Option<Format>,
    /// Check the whole input without connecting to the cluster
    #[arg(long)]
    dry_run: bool,
    /// Sort all rows by token in a temporary file in $TMPDIR before writing any, also those of a
    /// pipe. A failed import must then be repeated from the start
    #[arg(long, conflicts_with = "from_line")]
    presort: bool,
    #[command(flatten)]
    input: InputOptions,
}

/// How far an import has come.
#[derive(Default)]
struct State {
    /// The number of rows that were written before `next_line`.
    row_count: u64,
    /// All rows before this line were written or skipped.
    next_line: u64,
    tallies: Tallies,
    /// The number of written rows in the current sorted segment, and its last line if there are
    /// any.
    unsettled: (u64, Option<u64>),
    /// The batches that are not written yet, or follow one that is not.
    batches: VecDeque<Rc<Batch>>,
}

impl Import {
    pub(super) async fn run(self) -> Result<()> {
        let start = Instant::now();
        let path = self.file.as_deref().filter(|path| *path != Path::new("-"));
        let format = Format::choose(self.format, path, true)?;
        format.check_csv_flags(&self.input.csv_flags())?;
        let stream: Box<dyn Read + Send> = match path {
            Some(path) => Box::new(File::open(path).map_err(CommandError::file(path))?),
            None if self.file.is_none() && std::io::stdin().is_terminal() => {
                return Err(Exit::Usage.with_message("name the file to import, or pipe it in"));
            }
            None => Box::new(std::io::stdin()),
        };
        let connected = if self.dry_run { None } else { Some(self.session.connect().await?) };
        let (mut scheduler, mut order, mut tablet_count) =
            (None, Order::Input, TabletCount::new(1));
        if let Some((connection, routes)) = &connected {
            let session = connection.session(&self.session.keyspace);
            let (level, replicas) = (self.session.level.level.into(), self.session.level.replicas);
            let options = WriteOptions { level, replicas, strict: true, ..WriteOptions::default() };
            let writer = Writer::new(session, routes.clone(), options)?;
            (order, tablet_count) = (self.order(path, routes), writer.routes.tablet_count());
            scheduler = Some(Scheduler::new(writer, Catalog::of(session, routes)).await?);
        }
        let progress = progress_counter(!self.session.is_json());
        let source = Source { stream, format, options: self.input.clone() };
        let parsed = reader::spawn(source, order, tablet_count, progress.clone());
        let mut state = State { next_line: self.input.from_line, ..State::default() };
        let copying = Self::copy(parsed, order, scheduler, &progress, &mut state);
        let result = until_interrupted(copying).await;
        progress.finish_and_clear();
        let result = result.map_err(|error| self.explain(error, order, &mut state));
        for notice in state.tallies.describe() {
            output::print_stderr(&notice);
        }
        let (keyspace, State { row_count, next_line, tallies, .. }) =
            (&self.session.keyspace, state);
        if self.session.is_json() {
            output::print_json(&json!({
                "keyspace": keyspace,
                "rows": row_count,
                "expired_rows": tallies.expired.count,
                "blank_rows": tallies.blank.count,
                "duplicate_rows": tallies.duplicate.count,
                "is_dry_run": self.dry_run,
                "resume_line": (result.is_err() && !self.dry_run).then_some(next_line),
                "seconds": start.elapsed().as_secs_f64(),
            }))?;
        } else if result.is_ok() {
            let (rows, rate) = (counted(row_count, "row"), describe_rate(row_count, start));
            output::print_line(&match self.dry_run {
                true => format!("checked the format of {rows}; nothing was written (--dry-run)"),
                false => format!("imported {rows} into keyspace {keyspace:?} {rate}"),
            })?;
        }
        result
    }

    /// Chooses the order of the writes. A pipe may be slow, so its rows do not wait for later ones.
    fn order(&self, path: Option<&Path>, routes: &RouteResponse) -> Order {
        let metadata = path.and_then(|path| path.metadata().ok());
        let is_large = metadata.is_some_and(|it| it.is_file() && it.len() >= SORTED_FILE_BYTES_MIN);
        match self.presort {
            true => Order::Sorted,
            // Only the `quorum` engine has loads.
            false if is_large && has_loads(routes) => Order::SortedSegments,
            false => Order::Input,
        }
    }

    /// Writes all entries, up to the first error in the input.
    fn copy<'a>(
        mut parsed: mpsc::Receiver<Parsed>,
        order: Order,
        mut scheduler: Option<Scheduler<'a>>,
        progress: &'a ProgressBar,
        state: &'a mut State,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (mut messages, mut end) = (Vec::new(), None);
            let (tallies, error) = loop {
                let is_done =
                    |it: &Rc<Batch>| scheduler.is_none() || matches!(it.result.get(), Some(Ok(())));
                while state.batches.front().is_some_and(is_done) {
                    state.pop_batch();
                    progress.set_position(state.row_count + state.unsettled.0);
                }
                if let Some(end) = end.take_if(|_| state.batches.is_empty()) {
                    break end;
                }
                if let Some(scheduler) = &mut scheduler {
                    scheduler.start_due(&state.batches)?;
                }
                let has_room = end.is_none() && state.batches.len() < order.batch_count_max();
                tokio::select! {
                    biased;
                    Some(()) = async { scheduler.as_mut()?.next().await } => continue,
                    () = receive_batch(&mut parsed, &mut messages), if has_room => {}
                }
                if messages.is_empty() {
                    let message = "internal error: the thread that reads the input failed";
                    return Err(Exit::Failed.with_message(message));
                }
                let index = state.batches.len();
                end = state.add_batch(messages.drain(..));
                if let (Some(scheduler), Some(batch)) = (&mut scheduler, state.batches.get(index)) {
                    scheduler.admit(batch).await?;
                }
            };
            state.tallies = tallies;
            if let (None, Some(scheduler)) = (&error, scheduler) {
                scheduler.complete().await?;
            }
            let message = match error {
                None | Some(ReadError::Stopped) => return Ok(()),
                Some(ReadError::Input(InputError { line, message })) => {
                    state.next_line = state.next_line.max(line);
                    format!("line {line}: {message}")
                }
                Some(ReadError::TemporaryFile(error)) => format!(
                    "cannot sort the rows in {}: {error}; set TMPDIR to a directory with space for \
                     the whole input, or pipe the input in without --presort",
                    std::env::temp_dir().display()
                ),
            };
            Err(Exit::Failed.with_message(message))
        })
    }

    /// Accounts for unfinished batches, and adds to `error` what was written and how to continue.
    fn explain(&self, error: CommandError, order: Order, state: &mut State) -> CommandError {
        let cause = error.message;
        if self.dry_run {
            return error.exit.with_message(format!("{cause}. Nothing was written (--dry-run)"));
        }
        if cause.ends_with(CORRUPTION) {
            state.next_line = self.input.from_line;
            return error.exit.with_message(cause);
        }
        let batches = std::mem::take(&mut state.batches);
        let entries = batches.iter().map(Rc::as_ref).flat_map(|batch| {
            batch.entries.iter().enumerate().map(move |(index, entry)| (batch, index, entry))
        });
        let mut entries = entries.peekable();
        let is_written = |(batch, index, _): &(&Batch, usize, _)| {
            batch.segment.is_none() && batch.is_written(*index)
        };
        while let Some((.., entry)) = entries.next_if(is_written) {
            state.advance(entry);
        }
        if let Some((.., entry)) = entries.peek().filter(|(batch, ..)| batch.segment.is_none()) {
            state.next_line = entry.first_line;
        }
        if self.presort {
            state.next_line = self.input.from_line;
            state.row_count += state.unsettled.0;
        }
        let (line, rows) = (state.next_line, counted(state.row_count, "row"));
        let exit = if batches.iter().any(|it| it.is_uncertain()) {
            Exit::UnknownOutcome
        } else {
            error.exit
        };
        let last_touched = entries.rfind(|(batch, index, _)| batch.is_touched(*index));
        let last_touched = last_touched
            .map(|(batch, _, entry)| batch.segment.map_or(entry.last_line, |it| it.last_line));
        let written = match last_touched.or(state.unsettled.1) {
            None if state.row_count == 0 => {
                return error.exit.with_message(format!("{cause}. Nothing was written"));
            }
            _ if self.presort => {
                return exit.with_message(format!(
                    "{cause}. Rows from all parts of the input may have been written (--presort). \
                     Once the cause is resolved, repeat the command"
                ));
            }
            None => format!("Written: {rows} before line {line}, and nothing from there on"),
            Some(last) if matches!(order, Order::SortedSegments) => format!(
                "Written: {rows} before line {line}, and possibly many of lines {line} to {last}, \
                 which were sorted by token, but nothing after them"
            ),
            Some(last) if last == line => {
                format!(
                    "Written: {rows} before line {line}, possibly that line, and nothing after it"
                )
            }
            Some(last) => format!(
                "Written: {rows} before line {line}, possibly some of lines {line} to {last}, and \
                 nothing after them"
            ),
        };
        exit.with_message(format!(
            "{cause}. {written}. To continue, repeat the command with --from-line {line}"
        ))
    }
}

impl State {
    /// Adds the entries among `messages` as a batch. Returns the end of the input if it follows.
    fn add_batch(
        &mut self,
        messages: impl Iterator<Item = Parsed>,
    ) -> Option<(Tallies, Option<ReadError>)> {
        let (mut entries, mut permits) = (Vec::new(), Vec::new());
        let (mut segment, mut end) = (None, None);
        for message in messages {
            match message {
                Parsed::Entry(entry, permit) => {
                    entries.push(entry);
                    permits.push(permit);
                }
                Parsed::Sorted(batch, permit, of) => {
                    (entries, permits, segment) = (batch, vec![permit], Some(of))
                }
                Parsed::End(tallies, error) => end = Some((tallies, error)),
            }
        }
        if !entries.is_empty() {
            let batch = Batch::new(entries, permits, segment, &self.batches);
            self.batches.push_back(Rc::new(batch));
        }
        end
    }

    /// Removes the first batch, which is written.
    fn pop_batch(&mut self) {
        let Some(batch) = self.batches.pop_front() else { return };
        let Some(segment) = batch.segment else {
            return batch.entries.iter().for_each(|entry| self.advance(entry));
        };
        let row_count: usize = batch.entries.iter().map(|entry| entry.values.len()).sum();
        self.unsettled = (self.unsettled.0 + row_count as u64, Some(segment.last_line));
        if segment.is_end {
            self.row_count += std::mem::take(&mut self.unsettled).0;
            (self.next_line, self.tallies) = (segment.last_line + 1, segment.tallies);
        }
    }

    /// Records that `entry` and all entries before it are written.
    fn advance(&mut self, entry: &Entry) {
        self.row_count += entry.values.len() as u64;
        self.next_line = entry.last_line + 1;
        self.tallies = entry.tallies;
    }
}
