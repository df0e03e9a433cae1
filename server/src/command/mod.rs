//! Floor 10: the program: `treering serve` and everything else that is said on a command line.

mod backup;
mod calls;
mod cluster;
mod compare;
mod draw;

use crate::base::error::{Error, Result};
use crate::serve;
use crate::settings::{Given, Settings};
use clap::{Args, Parser, Subcommand};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

/// A node of a Treering cluster, its client, and its operator's tool.
///
/// Without a command it serves: a whole database of one node, for this machine alone.
#[derive(Debug, Parser)]
#[command(version, name = "treering")]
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
        self.given.or(file.unwrap_or_default()).complete()
    }
}

impl Program {
    /// Does what was said.
    pub fn run(self) -> ExitCode {
        let done = match self.command {
            // What the environment says counts here, too.
            None => return Program::parse_from(["treering", "serve"]).run(),
            Some(Command::Serve(serve)) => run(serve),
            Some(Command::Config(serve)) => serve.settings().map(|it| print!("{}", it.to_toml())),
            Some(Command::Token { name, rights }) => make_token(&name, &rights),
            Some(Command::Call(call)) => wait_for(call.run()),
            Some(Command::Cluster(call)) => wait_for(call.run()),
        };
        match done {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("treering: {error}");
                ExitCode::FAILURE
            }
        }
    }
}

fn make_token(name: &str, rights: &str) -> Result<()> {
    let parts = [crate::node::identity::draw()?, crate::node::identity::draw()?];
    let token: String = parts.iter().map(|part| format!("{part:016x}")).collect();
    eprintln!("secret, shown once: {token}");
    println!(
        "[[token]]\nname = {name:?}\nsha256 = \"{}\"\nrights = {rights:?}",
        crate::net::tokens::hash(&token)
    );
    Ok(())
}

/// Runs something on this thread.
fn wait_for<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Error::Refused(format!("no runtime: {error}")))?;
    runtime.block_on(work)
}

fn run(serve: Serve) -> Result<()> {
    let settings = serve.settings()?;
    let filter: Targets = settings
        .log
        .parse()
        .map_err(|error: ParseError| Error::setting("log", error.to_string()))?;
    let is_terminal = std::io::stderr().is_terminal();
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(is_terminal);
    let log = match settings.log_json {
        true => log.json().boxed(),
        false => log.with_target(false).boxed(),
    };
    tracing_subscriber::registry().with(log.with_filter(filter)).init();
    wait_for(serve::serve(settings, signal(), |settings, identity| {
        println!("treering node {} of cluster {:?}", identity.node.0, settings.cluster);
        println!("  clients  {}", settings.listen);
        println!("  nodes    {}", settings.peer_listen);
        println!("  data     {}", settings.data.display());
        println!("  try      treering put oak '600 years'; treering get oak; treering status");
    }))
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
