//! `treering export`: scans a keyspace, and writes its entries as rows.
//!
//! After a failure, the scan continues from its cursor on another node. No entry is therefore
//! repeated or lost.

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
use crate::base::wire::v1::{ReadOptions, ScanRequest, ScanResponse, Segment};
use crate::command::exit::{Exit, Result};
use crate::command::level::Consistency;
use crate::command::output;
use crate::command::segment::parse_segment;
use futures_util::stream::{self, TryStreamExt};
use serde_json::json;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use tonic::Streaming;
use treering_replication::engine::VALUE_BYTES_MAX;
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
    /// Export only one of COUNT disjoint parts of the keyspace, numbered from 0, so that several
    /// processes can share the work
    #[arg(long, value_name = "INDEX/COUNT", value_parser = parse_segment)]
    segment: Option<Segment>,
    /// Number of segments to read at once, each through another node. Above 1, the order of the
    /// entries varies
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=64)
    )]
    parallel: u32,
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

    /// Divides the segment to export into one for each parallel scan.
    async fn scanners(&self) -> Result<Vec<Scanner>> {
        let Segment { index, count } = self.segment.unwrap_or(Segment { index: 0, count: 1 });
        let count = count.checked_mul(self.parallel).ok_or_else(|| {
            Exit::Usage.with_message("--segment has too many parts for --parallel; use fewer")
        })?;
        let session = Session::open(&self.session).await?;
        let scanner = |number| {
            let segment = Segment { index: index * self.parallel + number, count };
            Scanner::new(session.starting_at(number as usize), segment)
        };
        Ok((0..self.parallel).map(scanner).collect())
    }

    /// Passes all rows to `write`. Returns `None` if that returns false because of a closed pipe.
    async fn copy(
        &self,
        encoder: Encoder,
        shows_progress: bool,
        mut write: impl FnMut(&[u8]) -> Result<bool>,
    ) -> Result<Option<Totals>> {
        let pages_of = |scanner| {
            Box::pin(stream::try_unfold(scanner, async |mut scanner: Scanner| {
                Result::Ok(scanner.next_page().await?.map(|entries| (entries, scanner)))
            }))
        };
        let mut pages = stream::select_all(self.scanners().await?.into_iter().map(pages_of));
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
            let page = pages.try_next().await.map_err(|error| {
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

/// Reads the entries of one segment in the order of their stored keys.
struct Scanner {
    session: Session,
    /// The request for the rest of the segment, or `None` at its end.
    request: Option<ScanRequest>,
    pages: Option<Streaming<ScanResponse>>,
}

impl Scanner {
    fn new(session: Session, segment: Segment) -> Scanner {
        let Consistency { level, replicas } = session.level;
        let options =
            ReadOptions { level: level.into(), replicas, strict: true, ..Default::default() };
        let request = ScanRequest {
            keyspace: session.keyspace.clone(),
            segment: Some(segment),
            options: Some(options),
            ..ScanRequest::default()
        };
        Scanner { session, request: Some(request), pages: None }
    }

    /// Returns the next entries, or `None` at the end of the segment.
    async fn next_page(&mut self) -> Result<Option<Vec<Entry>>> {
        while let Some(request) = self.request.clone() {
            match self.read_page(&request).await {
                Ok(ScanResponse { entries, cursor, is_last, .. }) => {
                    self.request = (!is_last).then_some(ScanRequest { cursor, ..request });
                    self.session.record_progress();
                    return Ok(Some(entries));
                }
                Err(failure) => self.session.recover(failure).await?,
            }
        }
        Ok(None)
    }

    /// Returns the next page of the open stream, or else the first one of `request`.
    async fn read_page(
        &mut self,
        request: &ScanRequest,
    ) -> std::result::Result<ScanResponse, Failure> {
        let mut pages = match self.pages.take() {
            Some(pages) => pages,
            None => {
                let mut client = self.session.client().await.map_err(Failure::Permanent)?;
                receive(client.scan(self.session.request(request.clone()))).await?.into_inner()
            }
        };
        // Another process may have taken over the address since the node was checked.
        let page = receive(pages.message()).await?.filter(|page| !page.cursor.is_empty());
        self.pages = page.is_some().then_some(pages);
        page.ok_or_else(|| {
            Failure::Unavailable(Exit::Unreachable.with_message("the node sent no cursor"))
        })
    }
}
