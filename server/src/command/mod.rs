//! The `treering` command line: parses the arguments, then runs a node or another command.
//!
//! The commands that read and write entries are in `treering-cli`, which is optimized.
//!
//! Doc comments on the clap types in this module and its children are the text of `--help`.

mod admin;
mod client;
mod confirm;
mod demo;
mod log;
mod manual;
mod node_backups;
mod recover;
mod resources;
mod status;

use crate::base::text::escape_message;
use crate::node::identity::Identity;
use crate::serve;
use crate::settings::{Config, PartialConfig, Settings};
use clap::{Args, CommandFactory, Parser, Subcommand};
use client::ClientCommand;
use manual::ManualCommand;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use treering_cli::base::exit::{self, CommandError, Exit, Result};
use treering_cli::base::output;
use treering_dataplane::base::error::Error;

/// Server, client and administration tool for the Treering distributed key-value database
///
/// Without a command, runs `treering serve`, which by default starts a single-node database that
/// accepts only local connections.
#[derive(Debug, Parser)]
#[command(version, name = "treering", after_help = exit::HELP)]
pub struct Program {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node
    ///
    /// Each setting is taken from the first source that has it: flag, environment variable,
    /// configuration file, default. The keys of the file are the flag names without the leading
    /// dashes. SIGTERM and SIGINT shut the node down, giving in-flight requests up to 10 seconds.
    /// TLS certificates and the token file are reloaded every 10 seconds and on SIGHUP.
    Serve(Serve),
    /// Run a temporary cluster on this machine, to try Treering and its DynamoDB API
    ///
    /// Starts the nodes as child processes, and prints their addresses, process IDs and console
    /// URLs. Ctrl-C, SIGTERM or SIGHUP stops them and removes their data, which is in a new
    /// directory under TMPDIR. After SIGKILL, the nodes end too, but that directory remains.
    ///
    /// The nodes serve the DynamoDB API on the first free ports from 8000, with any credentials.
    Demo(demo::DemoCommand),
    /// Print the effective settings of `serve` as a TOML configuration file
    Config(Serve),
    /// Generate an access token for a client
    ///
    /// Prints the secret to standard error, and an entry with its hash to standard output. Append
    /// the entry to the --tokens file of every node. To restrict the token to some keyspaces, add a
    /// line such as `keyspaces = ["orders"]` to the entry.
    Token {
        /// Name that identifies the token in error messages
        name: String,
        /// Permission level; each level includes the ones before it
        #[arg(
            long,
            visible_alias = "permissions",
            default_value = "write",
            value_parser = ["read", "write", "admin"]
        )]
        rights: String,
        /// Generate an access key for the DynamoDB API instead. Its entry contains the secret, so
        /// keep the file private. Creating and changing tables requires --rights admin
        #[arg(long)]
        access_key: bool,
    },
    #[command(flatten)]
    Client(ClientCommand),
    #[command(flatten)]
    Recover(recover::RecoverCommand),
    #[command(flatten)]
    Manual(ManualCommand),
}

#[derive(Args, Debug)]
struct Serve {
    /// Configuration file, in the format printed by `treering config`. Flags and environment
    /// variables override it
    #[arg(long, env = "TREERING_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    overrides: PartialConfig,
}

impl Serve {
    fn complete(self) -> Result<Config> {
        let file = self.config.map(|path| PartialConfig::read(&path)).transpose();
        let config = file.and_then(|file| self.overrides.or(file.unwrap_or_default()).complete());
        config.map_err(command_error)
    }
}

/// Runs the `treering` program with the arguments of this process: a node, or any other command.
/// Returns the exit code, after printing any error to standard error. For invalid arguments and for
/// `--help`, it exits the process instead. A node that must rejoin its cluster after corruption
/// executes the program again, with the same arguments.
pub fn run_command_line() -> ExitCode {
    treering_dataplane::net::tls::install_provider();
    Program::parse().run_as(true)
}

impl Program {
    /// Runs the command and returns the exit code. Errors are printed to standard error.
    pub fn run(self) -> ExitCode {
        self.run_as(false)
    }

    /// `is_process` means that the command is all that this process does, so it may restart.
    fn run_as(self, is_process: bool) -> ExitCode {
        let result = match self.command {
            // Parse again, so that the environment variables of `serve` apply.
            None => return Program::parse_from(["treering", "serve"]).run_as(is_process),
            Some(Command::Serve(serve)) => {
                run(serve, is_process).map_err(|error| match error.exit {
                    Exit::Usage => error,
                    _ => Exit::Negative.with_message(error.message),
                })
            }
            Some(Command::Demo(command)) => block_on(command.run()),
            Some(Command::Manual(command)) => command.run(Program::command()),
            Some(Command::Config(serve)) => print_config(serve),
            Some(Command::Token { name, rights, access_key }) => {
                generate_token(&name, &rights, access_key)
            }
            Some(Command::Client(command)) => block_on(command.run()),
            Some(Command::Recover(command)) => block_on(command.run()),
        };
        match result {
            Ok(()) => ExitCode::SUCCESS,
            Err(CommandError { exit, message, .. }) => {
                output::print_stderr(&format!("treering: {message}"));
                ExitCode::from(exit as u8)
            }
        }
    }
}

fn command_error(error: Error) -> CommandError {
    let exit = if matches!(error, Error::Setting { .. }) { Exit::Usage } else { Exit::Failed };
    exit.with_message(error.to_string())
}

fn print_config(serve: Serve) -> Result<()> {
    let text = serve.complete()?.to_toml();
    output::print(text.map_err(|detail| command_error(Error::setting("config", detail)))?)
}

fn generate_token(name: &str, rights: &str, is_access_key: bool) -> Result<()> {
    let random = || {
        crate::node::identity::random_id().map(|part| format!("{part:016x}")).map_err(command_error)
    };
    let secret = random()? + &random()?;
    let (kind, credentials) = if is_access_key {
        let id = format!("TREE{}", random()?.to_uppercase());
        output::print_stderr(&format!("AWS_ACCESS_KEY_ID={id} AWS_SECRET_ACCESS_KEY={secret}"));
        ("access-key", format!("id = \"{id}\"\nsecret = \"{secret}\""))
    } else {
        output::print_stderr(&format!("token secret (shown only once): {secret}"));
        ("token", format!("sha256 = \"{}\"", treering_dataplane::net::tokens::hash(&secret)))
    };
    // An escaped JSON string is also a TOML string, on one line and without control characters.
    let name = output::json_line(&name.into());
    let name = name.trim_end();
    output::print(format_args!("[[{kind}]]\nname = {name}\n{credentials}\nrights = \"{rights}\"\n"))
}

/// Runs a future to completion on the current thread.
fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| {
        Exit::Failed.with_message(format!("cannot start the async runtime: {error}"))
    })?;
    runtime.block_on(future)
}

fn run(serve: Serve, may_restart: bool) -> Result<()> {
    let mut config = serve.complete()?;
    // Without it, the local provisioner reports an error when it is first used.
    config.program = std::env::current_exe().ok();
    log::init(&config.node).map_err(command_error)?;
    resources::configure(&config.node);
    let program = config.program.clone().filter(|_| may_restart);
    block_on(async {
        let mut stop = std::pin::pin!(shutdown_signal());
        let dynamodb = config.dynamodb.listen;
        let started = |settings: &Settings, identity| print_banner(settings, dynamodb, identity);
        let result = serve::serve_config(config, &mut stop, started).await;
        let (Err(Error::Corrupt(cause)), Some(program)) = (&result, program) else {
            return result.map_err(command_error);
        };
        // A signal may have arrived during the shutdown. The next start then rejoins.
        if tokio::time::timeout(std::time::Duration::from_millis(1), stop).await.is_ok() {
            return Ok(());
        }
        tracing::error!("{cause}; restarting to rejoin the cluster");
        Err(command_error(Error::file(&program)(restart(&program))))
    })
}

/// Replaces this process with a new run of `program`, which releases all memory and files.
fn restart(program: &Path) -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    std::process::Command::new(program).arg0(name).args(arguments).exec()
}

fn print_banner(settings: &Settings, dynamodb: Option<SocketAddr>, identity: Identity) {
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    let mut banner = vec![
        format!("treering node {} of cluster {:?}", identity.node.0, settings.cluster),
        format!("  clients  {}", settings.listen),
        format!("  peers    {}", settings.peer_listen),
        format!("  console  {scheme}://{}:{}/console/", settings.advertise, settings.listen.port()),
        format!("  data     {}", escape_message(&settings.data.display().to_string())),
        format!("  try      export TREERING_NODE='{}'", settings.listen),
        "           treering put oak '600 years'; treering get oak; treering status".to_owned(),
    ];
    if let Some(address) = dynamodb {
        let host = match address.ip().is_unspecified() || address.ip() == settings.listen.ip() {
            true => format!("{}:{}", settings.advertise, address.port()),
            false => address.to_string(),
        };
        banner.insert(3, format!("  dynamodb {scheme}://{host}"));
    }
    if let Err(error) = output::print(banner.join("\n") + "\n") {
        tracing::warn!("{}", error.message);
    }
}

/// Resolves when the process receives SIGTERM or SIGINT.
async fn shutdown_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut terminate), Ok(mut interrupt)) => {
            tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        }
        _ => std::future::pending().await,
    }
}
