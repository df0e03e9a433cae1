//! The `completions` and `man` commands, which are generated from the definitions behind `--help`.

use clap::{Command, Subcommand};
use clap_complete::Shell;
use clap_mangen::Man;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use treering_cli::base::exit::{Exit, Result};
use treering_cli::base::output;

/// The commands that describe the program itself.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub(super) enum ManualCommand {
    /// Print a completion script for a shell
    ///
    /// To enable completion in the current bash session, run `source <(treering completions bash)`.
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Print the man page, or write the pages of all commands
    ///
    /// To read the page without installing it, run `treering man | man -l -`.
    Man {
        /// Write treering.1 and a page for each command to this directory, which is created if
        /// necessary
        #[arg(long, value_name = "DIRECTORY")]
        out: Option<PathBuf>,
    },
}

impl ManualCommand {
    /// Runs the command. `program` is the definition of the whole command line.
    pub(super) fn run(self, mut program: Command) -> Result<()> {
        // The output is buffered, because clap_complete panics if a write fails.
        let mut text = Vec::new();
        match self {
            ManualCommand::Completions { shell } => {
                clap_complete::generate(shell, &mut program, "treering", &mut text);
            }
            ManualCommand::Man { out } => {
                let mut program = program.disable_help_subcommand(true);
                program.build();
                let rendered = match &out {
                    Some(directory) => std::fs::create_dir_all(directory)
                        .and_then(|()| write_pages(&program, directory)),
                    None => render(&program, &mut text),
                };
                rendered.map_err(|error| {
                    let destination = out.unwrap_or_else(|| "standard output".into());
                    let path = destination.display();
                    Exit::Failed.with_message(format!("cannot write man pages to {path}: {error}"))
                })?;
            }
        }
        output::write(&text).map(drop)
    }
}

/// Writes the pages of `command` and of all its subcommands.
fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    render(command, &mut std::fs::File::create(directory.join(format!("{name}.1")))?)?;
    let mut subcommands = command.get_subcommands().filter(|it| !it.is_hide_set());
    subcommands.try_for_each(|subcommand| write_pages(subcommand, directory))
}

fn render(command: &Command, page: &mut dyn Write) -> io::Result<()> {
    // clap_mangen would fill the table of exit codes into one paragraph.
    let exit_codes = command.get_after_help().map(ToString::to_string);
    let man = Man::new(command.clone().after_help(None::<&str>));
    // An empty date would shift the other fields of the title line.
    let man = man.date("\"\"").source(concat!("Treering ", env!("CARGO_PKG_VERSION")));
    man.manual("Treering Manual").render(page)?;
    let Some(exit_codes) = exit_codes else { return Ok(()) };
    let mut roff = clap_mangen::roff::Roff::new();
    roff.control("SH", ["EXIT STATUS"]);
    for (code, meaning) in exit_codes.lines().filter_map(|line| line.trim().split_once("  ")) {
        roff.control("TP", []).text([clap_mangen::roff::bold(code)]);
        roff.text([clap_mangen::roff::roman(meaning)]);
    }
    roff.to_writer(page)
}
