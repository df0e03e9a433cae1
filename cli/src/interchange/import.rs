//! `treering import`: parses the input on one thread, and writes it in batches on another.

use super::batch::Batch;
use super::input::{Entry, InputError, InputOptions, Tallies};
use super::reader::{self, BATCH_COUNT_MAX, Parsed, ReadError, Source, receive_batch};
use super::session::{Session, SessionOptions};
use super::writer::Writer;
use super::{Format, counted, describe_rate, progress_counter, until_interrupted};
use crate::base::exit::{CommandError, Exit, Result};
use crate::base::output;
use indicatif::ProgressBar;
use serde_json::json;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::sync::mpsc;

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
    /// Sort the rows by token in a temporary file in $TMPDIR before writing them, which makes a
    /// large import faster. A failed import must then be repeated from the start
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
    /// The batches that are not written yet, or follow one that is not.
    batches: VecDeque<Batch>,
}

impl Import {
    pub(super) async fn run(self) -> Result<()> {
        let start = Instant::now();
        let path = self.file.as_deref().filter(|path| *path != Path::new("-"));
        let format = Format::choose(self.format, path)?;
        format.check_csv_flags(&self.input.csv_flags())?;
        let stream: Box<dyn Read + Send> = match path {
            Some(path) => Box::new(File::open(path).map_err(CommandError::file(path))?),
            None if self.file.is_none() && std::io::stdin().is_terminal() => {
                return Err(Exit::Usage.with_message("name the file to import, or pipe it in"));
            }
            None => Box::new(std::io::stdin()),
        };
        let writer = match self.dry_run {
            true => None,
            false => Some(Writer::connect(Session::open(&self.session).await?).await?),
        };
        let progress = progress_counter(!self.session.is_json());
        let source = Source { stream, format, options: self.input.clone() };
        let parsed = reader::spawn(source, self.presort && !self.dry_run, progress.clone());
        let mut state = State { next_line: self.input.from_line, ..State::default() };
        let result = until_interrupted(Self::copy(parsed, writer, &progress, &mut state)).await;
        progress.finish_and_clear();
        let result = result.map_err(|error| self.explain(error, &mut state));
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
                true => format!("{rows} can be imported; nothing was written (--dry-run)"),
                false => format!("imported {rows} into keyspace {keyspace:?} {rate}"),
            })?;
        }
        result
    }

    /// Writes all entries, up to the first error in the input.
    async fn copy(
        mut parsed: mpsc::Receiver<Parsed>,
        mut writer: Option<Writer>,
        progress: &ProgressBar,
        state: &mut State,
    ) -> Result<()> {
        let (mut messages, mut end) = (Vec::new(), None);
        let (tallies, error) = loop {
            let is_done = |batch: &Batch| writer.is_none() || batch.is_done();
            while state.batches.front().is_some_and(is_done) {
                let batch = state.batches.pop_front();
                batch.iter().flat_map(Batch::entries).for_each(|entry| state.advance(entry));
                progress.set_position(state.row_count);
            }
            if let Some(end) = end.take_if(|_| state.batches.is_empty()) {
                break end;
            }
            if let Some(writer) = &mut writer {
                writer.send_due(&mut state.batches)?;
            }
            let has_room = end.is_none() && state.batches.len() < BATCH_COUNT_MAX;
            let round = tokio::select! {
                biased;
                Some(round) = async { writer.as_mut()?.next_round().await } => Some(round),
                () = receive_batch(&mut parsed, &mut messages), if has_room => None,
            };
            match (round, &mut writer) {
                (Some(round), Some(writer)) => writer.finish(round, &mut state.batches),
                _ if messages.is_empty() => {
                    let message = "internal error: the thread that reads the input failed";
                    return Err(Exit::Failed.with_message(message));
                }
                _ => end = state.add_batch(messages.drain(..)),
            }
        };
        state.tallies = tallies;
        let message = match error {
            None => return Ok(()),
            Some(ReadError::Input(InputError { line, message })) => {
                state.next_line = state.next_line.max(line);
                format!("line {line}: {message}")
            }
            Some(ReadError::TemporaryFile(error)) => format!(
                "cannot sort the rows in {}: {error}; set TMPDIR to a directory with space for the \
                 whole input, or omit --presort",
                std::env::temp_dir().display()
            ),
        };
        Err(Exit::Failed.with_message(message))
    }

    /// Accounts for unfinished batches, and adds to `error` what was written and how to continue.
    fn explain(&self, error: CommandError, state: &mut State) -> CommandError {
        let cause = error.message;
        if self.dry_run {
            return error.exit.with_message(format!("{cause}. Nothing was written (--dry-run)"));
        }
        let mut batches = std::mem::take(&mut state.batches);
        batches.iter_mut().for_each(Batch::end_round);
        let entries = batches.iter().flat_map(|batch| {
            batch.entries().iter().enumerate().map(move |(index, entry)| (batch, index, entry))
        });
        let mut entries = entries.peekable();
        while let Some((.., entry)) = entries.next_if(|(batch, index, _)| batch.is_written(*index))
        {
            state.advance(entry);
        }
        if self.presort {
            state.next_line = self.input.from_line;
        } else if let Some((.., entry)) = entries.peek() {
            state.next_line = entry.first_line;
        }
        let (line, rows) = (state.next_line, counted(state.row_count, "row"));
        let exit =
            if batches.iter().any(Batch::is_uncertain) { Exit::UnknownOutcome } else { error.exit };
        let last_touched = entries.rfind(|(batch, index, _)| batch.is_touched(*index));
        let written = match last_touched.map(|(.., entry)| entry.last_line) {
            None if state.row_count == 0 => {
                return error.exit.with_message(format!("{cause}. Nothing was written"));
            }
            _ if self.presort => {
                return exit.with_message(format!(
                    "{cause}. Rows from all parts of the input may have been written (--presort). \
                     To finish the import, repeat the command"
                ));
            }
            None => format!("Written: {rows} before line {line}, and nothing from there on"),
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
        let (mut entries, mut permits, mut end) = (Vec::new(), Vec::new(), None);
        for message in messages {
            match message {
                Parsed::Entry(entry, permit) => {
                    entries.push(entry);
                    permits.push(permit);
                }
                Parsed::End(tallies, error) => end = Some((tallies, error)),
            }
        }
        if !entries.is_empty() {
            let batch = Batch::new(entries, permits, &self.batches);
            self.batches.push_back(batch);
        }
        end
    }

    /// Records that `entry` and all entries before it are written.
    fn advance(&mut self, entry: &Entry) {
        self.row_count += entry.values.len() as u64;
        self.next_line = entry.last_line + 1;
        self.tallies = entry.tallies;
    }
}
