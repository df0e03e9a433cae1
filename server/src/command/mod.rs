//! Floor 10: the program: `treering serve` and everything else that is said on a command line.

mod backup;
mod calls;
mod cluster;
mod compare;
mod draw;
mod encoding;
mod exit;
mod keyspaces;
mod level;
mod log;
mod output;
mod target;

use crate::base::error::Error;
use crate::base::text::escape_message;
use crate::serve;
use crate::settings::{Given, Settings, available_memory_bytes};
use clap::{Args, Parser, Subcommand};
use exit::{Exit, Failure, Result};
use std::path::PathBuf;
use std::process::ExitCode;

/// A node of a Treering cluster, its client, and its operator's tool.
///
/// Without a command it serves: a whole database of one node, for this machine alone.
#[derive(Debug, Parser)]
#[command(version, name = "treering", after_help = exit::HELP)]
pub struct Program {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    Serve(Serve),
    /// Print the settings that `serve` would run with, as a file for --config
    Config(Serve),
    /// Make a token for a client: the secret, and the lines for the file of --tokens
    Token {
        /// Whose it is
        name: String,
        /// What it may do; each right includes those before it
        #[arg(long, default_value = "write", value_parser = ["read", "write", "admin"])]
        rights: String,
    },
    #[command(flatten)]
    Call(calls::Call),
    #[command(flatten)]
    Cluster(cluster::ClusterCall),
}

#[derive(Args, Debug)]
struct Serve {
    /// A file of settings, as `treering config` prints it; flags and the environment count more
    #[arg(long, env = "TREERING_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    given: Given,
}

impl Serve {
    fn settings(self) -> Result<Settings> {
        let file = self.config.map(|path| Given::read(&path)).transpose()?;
        Ok(self.given.or(file.unwrap_or_default()).complete()?)
    }
}

impl Program {
    /// Does what was said.
    pub fn run(self) -> ExitCode {
        let done = match self.command {
            // What the environment says counts here, too.
            None => return Program::parse_from(["treering", "serve"]).run(),
            Some(Command::Serve(serve)) => run(serve).map_err(|failure| match failure.exit {
                Exit::Usage => failure,
                _ => Exit::Negative.with(failure.message),
            }),
            Some(Command::Config(serve)) => print_config(serve),
            Some(Command::Token { name, rights }) => make_token(&name, &rights),
            Some(Command::Call(call)) => wait_for(call.run()),
            Some(Command::Cluster(call)) => wait_for(call.run()),
        };
        match done {
            Ok(()) => ExitCode::SUCCESS,
            Err(Failure { exit, message }) => {
                output::note(&format!("treering: {message}"));
                ExitCode::from(exit as u8)
            }
        }
    }
}

fn print_config(serve: Serve) -> Result<()> {
    // TOML cannot hold every value, such as a path that is not UTF-8.
    let text = toml::to_string(&serve.settings()?);
    output::print(text.map_err(|error| Error::setting("config", error.to_string()))?)
}

fn make_token(name: &str, rights: &str) -> Result<()> {
    let parts = [crate::node::identity::draw()?, crate::node::identity::draw()?];
    let token: String = parts.iter().map(|part| format!("{part:016x}")).collect();
    output::note(&format!("secret, shown once: {token}"));
    // An escaped JSON string is also a TOML string, on one line and without control characters.
    let name = output::json_line(&name.into());
    output::print(format_args!(
        "[[token]]\nname = {}\nsha256 = \"{}\"\nrights = \"{rights}\"\n",
        name.trim_end(),
        crate::net::tokens::hash(&token)
    ))
}

/// Runs something on this thread.
fn wait_for<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Error::Refused(format!("no runtime: {error}")))?;
    runtime.block_on(work)
}

fn run(serve: Serve) -> Result<()> {
    let settings = serve.settings()?;
    log::init(&settings)?;
    check_resource_limits(&settings);
    let serving = serve::serve(settings, signal(), |settings, identity| {
        let banner = [
            format!("treering node {} of cluster {:?}", identity.node.0, settings.cluster),
            format!("  clients  {}", settings.listen),
            format!("  nodes    {}", settings.peer_listen),
            format!("  data     {}", escape_message(&settings.data.display().to_string())),
            "  try      treering put oak '600 years'; treering get oak; treering status".to_owned(),
        ];
        if let Err(failure) = output::print(banner.join("\n") + "\n") {
            tracing::warn!("{}", failure.message);
        }
    });
    wait_for(async { Ok(serving.await?) })
}

/// Raises the soft limit on open files, from which the engine sizes its table cache, and warns if
/// the memory budget exceeds what the process can get.
fn check_resource_limits(settings: &Settings) {
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
    if let Some(available) = available_memory_bytes().filter(|bytes| *bytes < settings.memory) {
        tracing::warn!(
            "the memory setting of {} MiB exceeds the {} MiB available to this process: lower it, \
             or the kernel may kill the node",
            settings.memory >> 20,
            available >> 20
        );
    }
}

/// Comes when the process is asked to end.
async fn signal() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut terminate), Ok(mut interrupt)) => {
            tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        }
        _ => std::future::pending().await,
    }
}
