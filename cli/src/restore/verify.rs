//! Checks a backup, for `--verify` and before the first write of a restore.

use super::arguments::Restore;
use super::dynamodb::Survey;
use super::input::{Input, Selection};
use super::report::{self, Findings};
use super::source::{Contents, Counts};
use crate::backup::cluster::progress_bar;
use crate::base::exit::{Exit, Result};
use crate::base::output;
use crate::base::system::{run_blocking, wall_ms};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::sync::Arc;

const DAMAGE_ADVICE: &str = "the points that need only other files can be restored. `treering \
     archive status` shows the times that a running archive has found to be lost";

/// Runs `treering restore --verify`.
pub(super) async fn run(arguments: &Restore, mut input: Input, at_ms: Option<u64>) -> Result<()> {
    let name = arguments.keyspace.as_deref();
    if let Input::Archive(archive) = &mut input {
        // A wrong time is refused before the long check, unless a bad catalog may be the cause.
        if at_ms.is_some()
            && archive.warnings().is_empty()
            && let Err(error) = archive.select(name, at_ms, None).await
            && !error.is_bad_file()
        {
            return Err(error.into());
        }
        let bar = progress_bar(&arguments.target, 0, "verifying the archive: {bytes}");
        let bad_files = archive.bad_files(name, &bar).await?;
        drop(bar);
        report::refuse_bad_files(arguments, &bad_files).map_err(|error| {
            error.exit.with_message(format!("{}; {DAMAGE_ADVICE}", error.message))
        })?;
        if !arguments.target.json {
            output::print_line("the files of all points are intact; reading one point")?;
        }
    }
    let (selection, mut findings) = match &input {
        // A keyspace that is new or behind is no fault of the files.
        Input::Archive(archive) if name.is_none() && at_ms.is_none() => {
            let selection = Selection::new(archive.select_each_latest().await?, None)?;
            let warnings = archive.newer_data(&selection.keyspaces);
            (selection, Findings { warnings, losses: Vec::new() })
        }
        _ => input.select(name, at_ms, None).await?,
    };
    let (counts, _) = read_entries(arguments, &selection, &mut findings).await?;
    findings.accept(arguments.accept_loss)?;
    report::print(arguments, &selection.keyspaces, &counts, &findings)
}

/// The counts of each keyspace, and the marker that hides its DynamoDB tables if it has any.
type Totals = (Vec<Counts>, Vec<Option<Bytes>>);

/// Reads every entry of the keyspaces.
pub(super) fn read_entries<'a>(
    arguments: &'a Restore,
    selection: &'a Selection,
    findings: &'a mut Findings,
) -> LocalBoxFuture<'a, Result<Totals>> {
    Box::pin(async move {
        let bar = progress_bar(&arguments.target, 0, "verifying the backup: {bytes}");
        let keyspaces = &selection.keyspaces;
        let (source, selected) = (Arc::clone(&selection.source), keyspaces.clone());
        let surveys =
            Vec::from_iter(keyspaces.iter().map(|it| Survey::new(it, arguments.name_of(it))));
        let reading = run_blocking(move || {
            bar.tick();
            source.verify_files()?;
            let now_ms = wall_ms();
            let count = |(contents, mut survey): (&Contents, Option<Survey>)| {
                let mut counts = Counts::default();
                for node in &contents.parts {
                    source.read(&contents.definition.name, *node, &mut |mut entry| {
                        if let Some(survey) = &mut survey {
                            survey.add(&entry);
                        }
                        bar.inc(counts.admit(&mut entry, now_ms));
                        Ok(())
                    })?;
                }
                Ok((counts, survey))
            };
            selected.iter().zip(surveys).map(count).collect::<Result<(Vec<_>, Vec<_>)>>()
        });
        let results = reading.await;
        if results.as_ref().is_err_and(|error| error.exit == Exit::Failed) {
            let (source, name) = (Arc::clone(&selection.source), arguments.keyspace.clone());
            // If this fails too, the first error is reported.
            let bad_files = run_blocking(move || source.bad_files(name.as_deref())).await;
            report::refuse_bad_files(arguments, &bad_files.unwrap_or_default())?;
        }
        let (counts, surveys) = results?;
        for (contents, counts) in keyspaces.iter().zip(&counts).filter(|it| it.1.excess > 0) {
            findings.losses.push(format!(
                "keyspace {:?} has entries that exceed the limits on siblings, so their oldest \
                 values ({} in all) cannot be restored",
                contents.definition.name, counts.excess
            ));
        }
        let surveys = surveys.into_iter().zip(keyspaces);
        let markers =
            surveys.map(|(survey, it)| survey?.finish(it, arguments.name_of(it), findings));
        Ok((counts, markers.collect()))
    })
}
