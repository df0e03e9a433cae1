//! `treering export`: scans a keyspace, and writes its entries as rows.
//!
//! After a failure, the scan continues from its cursor on another node. No entry is therefore
//! repeated or lost.

use super::destination::PartialFile;
use super::encode::Encoder;
use super::escape::Escaping;
use super::table::{TableOptions, TableWriter};
use super::{Format, SessionOptions, describe_rate, extension, parse_delimiter, progress_counter};
use crate::base::exit::{Exit, Result};
use crate::base::limits::{SIBLING_COUNT_MAX, VALUE_BYTES_MAX};
use crate::base::output;
use crate::base::system::until_interrupted;
use crate::base::text::{counted, escape_key};
use crate::connection::dynamodb::{Catalog, Tables};
use crate::connection::session::Destination;
use crate::options::level::Consistency;
use crate::options::segment::parse_segment;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, TryStreamExt};
use serde_json::json;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Instant;
use treering_client::proto::scan_response::Entry;
use treering_client::proto::{Level, ReadOptions, ScanRequest, Segment};
use treering_client::unstable::Pages;

/// The arguments of `treering export`.
#[derive(clap::Args, Debug)]
pub(crate) struct Export {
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
    #[command(flatten)]
    table: TableOptions,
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
        let start = Instant::now();
        let path = self.file.as_deref().filter(|path| *path != Path::new("-"));
        let encoder = self.encoder(path)?;
        let totals = match path {
            Some(path) => {
                let mut file = PartialFile::create(path, self.force)?;
                let write = &mut |bytes: &[u8]| file.write(bytes).map(|()| true);
                let totals = until_interrupted(self.copy(encoder, true, write)).await;
                let totals = totals.map_err(|error| {
                    let (cause, path) = (error.message, path.display());
                    error.exit.with_message(format!("{cause}; {path} was not written"))
                })?;
                file.finish()?;
                totals
            }
            None => self.copy(encoder, false, &mut output::write).await?,
        };
        let Some(Totals { entry_count, row_count, bytes }) = totals else { return Ok(()) };
        let keyspace = &self.session.keyspace;
        let summary = if self.session.is_json() {
            let seconds = start.elapsed().as_secs_f64();
            output::json_line(&json!({
                "keyspace": keyspace,
                "entries": entry_count,
                "rows": row_count,
                "bytes": bytes,
                "seconds": seconds,
            }))
        } else {
            let (rows, rate) = (counted(row_count, "row"), describe_rate(row_count, start));
            format!("exported {rows} from keyspace {keyspace:?} {rate}")
        };
        if path.is_some() {
            return output::print_line(summary.trim_end());
        }
        output::print_stderr(summary.trim_end());
        Ok(())
    }

    fn encoder(&self, path: Option<&Path>) -> Result<Encoder> {
        let format = Format::choose(self.format, path, false)?;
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
    fn segments(&self) -> Result<impl Iterator<Item = Segment>> {
        let Segment { index, count } = self.segment.unwrap_or(Segment { index: 0, count: 1 });
        let count = count.checked_mul(self.parallel).ok_or_else(|| {
            Exit::Usage.with_message("--segment has too many parts for --parallel; use fewer")
        })?;
        let first = index * self.parallel;
        Ok((first..first + self.parallel).map(move |index| Segment { index, count }))
    }

    /// Passes all rows to `write`. Returns `None` if that returns false because of a closed pipe.
    fn copy<'a>(
        &'a self,
        encoder: Encoder,
        shows_progress: bool,
        write: &'a mut dyn FnMut(&[u8]) -> Result<bool>,
    ) -> LocalBoxFuture<'a, Result<Option<Totals>>> {
        Box::pin(async move {
            let (segments, (connection, routes)) =
                (self.segments()?, self.session.connect().await?);
            let session = connection.session(&self.session.keyspace);
            let Consistency { level, replicas } = self.session.level;
            // An export at a lower level must work without the leader that this check needs.
            if let Some(catalog) = Catalog::of(session, &routes).filter(|_| level == Level::Quorum)
                && catalog.tables().await? == Tables::Live
            {
                output::print_stderr(
                    "warning: an export is not a snapshot, so DynamoDB tables that change \
                     meanwhile may disagree with their indexes and streams; prefer `treering \
                     backup --cluster`",
                );
            }
            let options =
                ReadOptions { level: level.into(), replicas, strict: true, ..Default::default() };
            let mut pages = stream::select_all(segments.enumerate().map(|(number, segment)| {
                let (keyspace, segment) = (session.keyspace.to_owned(), Some(segment));
                let scan =
                    ScanRequest { keyspace, segment, options: Some(options), ..<_>::default() };
                let pages = Pages::new(session.at(Destination::Nth(number)).failover(), scan);
                Box::pin(stream::try_unfold(pages, async |mut pages| {
                    pages.next().await.map(|page| page.map(|page| (page.entries, pages)))
                }))
            }));
            let progress = progress_counter(shows_progress && !self.session.is_json());
            let mut totals = Totals::default();
            let mut rows = if self.bom { "\u{feff}".into() } else { Vec::new() };
            let mut table = TableWriter::open(&self.table, encoder)?;
            if table.is_none() {
                encoder.put_header(&mut rows);
            }
            let mut write = |rows: &[u8]| {
                totals.bytes += rows.len() as u64;
                write(rows)
            };
            loop {
                if !write(&rows)? {
                    return Ok(None);
                }
                rows.clear();
                let page = pages.try_next().await.map_err(|error| {
                    let rows = counted(totals.row_count, "row");
                    session.explain(error).after(format!("the export stopped after {rows}"))
                })?;
                let Some(entries) = page else { break };
                for entry in entries.iter().filter(|entry| !entry.values.is_empty()) {
                    if let Some(table) = &mut table {
                        table.put_entry(entry, &mut rows)?;
                    } else {
                        warn_if_too_large(entry);
                        encoder.put_entry(entry, &mut rows);
                    }
                    totals.entry_count += 1;
                    totals.row_count += entry.values.len() as u64;
                }
                progress.set_position(totals.row_count);
            }
            let Some(table) = table else { return Ok(Some(totals)) };
            progress.finish_and_clear();
            table.notices().for_each(output::print_stderr);
            let is_complete = table.finish(write).await?;
            Ok(is_complete.then_some(totals))
        })
    }
}

/// Warns about an entry that an import will refuse. Merges between replicas can exceed the limits.
fn warn_if_too_large(entry: &Entry) {
    let (count, sizes) = (entry.values.len(), entry.values.iter().map(|it| it.value.len()));
    if count > SIBLING_COUNT_MAX || sizes.sum::<usize>() > VALUE_BYTES_MAX {
        output::print_stderr(&format!(
            "warning: the {count} siblings of the key `{}` exceed the limits of an import; remove \
             some of their rows before you import them",
            escape_key(&entry.key, &entry.sort)
        ));
    }
}
