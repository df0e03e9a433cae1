//! `treering export`: scans a keyspace one tablet at a time, and writes its entries as rows.
//!
//! After a failure, the scan of the current tablet restarts on another node and skips the entries
//! up to the last one written. No entry is therefore repeated or lost.

use super::destination::PartialFile;
use super::encode::Encoder;
use super::escape::Escaping;
use super::session::{Failure, Session, SessionOptions, receive};
use super::{
    Format, counted, describe_rate, extension, parse_delimiter, progress_counter, until_interrupted,
};
use crate::base::clock::Clock;
use crate::base::text::escape;
use crate::base::wire::v1::scan_response::Entry;
use crate::base::wire::v1::{ReadOptions, ScanRequest, ScanResponse};
use crate::command::exit::{Exit, Result};
use crate::command::level::Consistency;
use crate::command::output;
use bytes::Bytes;
use serde_json::json;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use tonic::Streaming;
use treering_replication::engine::VALUE_BYTES_MAX;
use treering_replication::store::Key;
use treering_replication::version::SIBLING_COUNT_MAX;

/// The arguments of `treering export`.
#[derive(clap::Args, Debug)]
pub(in crate::command) struct Export {
    #[command(flatten)]
    session: SessionOptions,
    /// File to create; standard output if omitted or `-`
    file: Option<PathBuf>,
    /// Output format [default: from the file extension, or jsonl for standard output]
    #[arg(long, ignore_case = true)]
    format: Option<Format>,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// CSV: the delimiter, a punctuation character or `tab` [default: comma, or tab for .tsv]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// CSV: start with a byte order mark, which Excel needs to recognize UTF-8
    #[arg(long)]
    bom: bool,
    /// CSV: do not protect formulas and numbers with an apostrophe. The file is then not safe to
    /// open in a spreadsheet
    #[arg(long)]
    no_escape: bool,
}

/// The size of an export.
#[derive(Debug, Default)]
struct Totals {
    entry_count: u64,
    row_count: u64,
    bytes: u64,
}

impl Export {
    pub(super) async fn run(self) -> Result<()> {
        let clock = Clock::start();
        let path = self.file.as_deref().filter(|path| *path != Path::new("-"));
        let encoder = self.encoder(path)?;
        let totals = match path {
            Some(path) => {
                let mut file = PartialFile::create(path, self.force)?;
                let write = |bytes: &[u8]| Ok(file.write(bytes).map(|()| true)?);
                let totals = until_interrupted(self.copy(encoder, true, write)).await;
                let totals = totals.map_err(|error| {
                    let (cause, path) = (error.message, path.display());
                    error.exit.with_message(format!("{cause}; {path} was not written"))
                })?;
                file.finish()?;
                totals
            }
            None => self.copy(encoder, false, output::write).await?,
        };
        let Some(Totals { entry_count, row_count, bytes }) = totals else { return Ok(()) };
        let keyspace = &self.session.keyspace;
        let summary = if self.session.is_json() {
            let seconds = clock.elapsed().as_secs_f64();
            output::json_line(&json!({
                "keyspace": keyspace,
                "entries": entry_count,
                "rows": row_count,
                "bytes": bytes,
                "seconds": seconds,
            }))
        } else {
            let (rows, rate) = (counted(row_count, "row"), describe_rate(row_count, clock));
            format!("exported {rows} from keyspace {keyspace:?} {rate}")
        };
        if path.is_some() {
            return output::print_line(summary.trim_end());
        }
        output::print_stderr(summary.trim_end());
        Ok(())
    }

    fn encoder(&self, path: Option<&Path>) -> Result<Encoder> {
        let format = Format::choose(self.format, path)?;
        format.check_csv_flags(&[
            ("--delimiter", self.delimiter.is_some()),
            ("--bom", self.bom),
            ("--no-escape", self.no_escape),
        ])?;
        if format == Format::Jsonl {
            return Ok(Encoder::Jsonl);
        }
        let is_tsv = path.is_some_and(|path| extension(path) == "tsv");
        let is_for_terminal = path.is_none() && std::io::stdout().is_terminal();
        Ok(Encoder::Csv {
            delimiter: self.delimiter.unwrap_or(if is_tsv { b'\t' } else { b',' }),
            escaping: Escaping { is_for_spreadsheet: !self.no_escape, is_for_terminal },
        })
    }

    /// Passes all rows to `write`. Returns `None` if that returns false because of a closed pipe.
    async fn copy(
        &self,
        encoder: Encoder,
        shows_progress: bool,
        mut write: impl FnMut(&[u8]) -> Result<bool>,
    ) -> Result<Option<Totals>> {
        let mut scanner = Scanner::new(Session::open(&self.session).await?);
        let progress = progress_counter(shows_progress && !self.session.is_json());
        let mut totals = Totals::default();
        let mut rows = if self.bom { "\u{feff}".into() } else { Vec::new() };
        encoder.put_header(&mut rows);
        loop {
            if !write(&rows)? {
                return Ok(None);
            }
            totals.bytes += rows.len() as u64;
            rows.clear();
            let page = scanner.next_page().await.map_err(|error| {
                let (cause, rows) = (error.message, counted(totals.row_count, "row"));
                error.exit.with_message(format!("the export stopped after {rows}: {cause}"))
            })?;
            let Some(entries) = page else { return Ok(Some(totals)) };
            for entry in entries.iter().filter(|entry| !entry.values.is_empty()) {
                warn_if_too_large(entry);
                encoder.put_entry(entry, &mut rows);
                totals.entry_count += 1;
                totals.row_count += entry.values.len() as u64;
            }
            progress.set_position(totals.row_count);
        }
    }
}

/// Warns about an entry that an import will refuse. Merges between replicas can exceed the limits.
fn warn_if_too_large(entry: &Entry) {
    let (count, sizes) = (entry.values.len(), entry.values.iter().map(|it| it.value.len()));
    if count > SIBLING_COUNT_MAX || sizes.sum::<usize>() > VALUE_BYTES_MAX {
        output::print_stderr(&format!(
            "warning: the {count} siblings of the key `{}` exceed the limits of an import; remove \
             some of their rows before you import them",
            escape(&entry.key)
        ));
    }
}

/// Reads all entries of a keyspace in the order of their stored keys.
struct Scanner {
    session: Session,
    tablet: u32,
    pages: Option<Streaming<ScanResponse>>,
    /// The stored key of the last entry that was returned.
    last_key: Bytes,
}

impl Scanner {
    fn new(session: Session) -> Scanner {
        Scanner { session, tablet: 0, pages: None, last_key: Bytes::new() }
    }

    /// Returns the next entries, or `None` at the end of the keyspace.
    async fn next_page(&mut self) -> Result<Option<Vec<Entry>>> {
        while self.tablet < self.session.tablet_count {
            match self.read_page().await {
                Ok(Some(ScanResponse { mut entries, .. })) => {
                    let is_repeated =
                        |entry: &Entry| stored_key(entry).is_some_and(|key| key <= self.last_key);
                    entries.drain(..entries.partition_point(is_repeated));
                    let Some(last) = entries.last() else { continue };
                    self.last_key = stored_key(last)
                        .ok_or_else(|| Exit::Failed.with_message("a node sent an invalid key"))?;
                    self.session.record_progress();
                    return Ok(Some(entries));
                }
                Ok(None) => {
                    self.tablet += 1;
                    self.session.record_progress();
                }
                Err(failure) => self.session.recover(failure).await?,
            }
        }
        Ok(None)
    }

    /// Returns the next page of the current tablet. After an error, the tablet starts over.
    async fn read_page(&mut self) -> std::result::Result<Option<ScanResponse>, Failure> {
        let mut pages = match self.pages.take() {
            Some(pages) => pages,
            None => {
                let Consistency { level, replicas } = self.session.level;
                let level = level.into();
                let request = self.session.request(ScanRequest {
                    keyspace: self.session.keyspace.clone(),
                    tablet: Some(self.tablet),
                    options: Some(ReadOptions {
                        level,
                        replicas,
                        strict: true,
                        ..Default::default()
                    }),
                    ..ScanRequest::default()
                });
                let mut client = self.session.client().await.map_err(Failure::Permanent)?;
                receive(client.scan(request)).await?.into_inner()
            }
        };
        let page = receive(pages.message()).await?;
        self.pages = page.is_some().then_some(pages);
        Ok(page)
    }
}

fn stored_key(entry: &Entry) -> Option<Bytes> {
    Key::new(&entry.key, &entry.sort).ok().map(|key| key.stored().clone())
}
