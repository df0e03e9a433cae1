//! The control socket of a running demo.
//!
//! It is a Unix socket in the abstract namespace, named after the address of node 1, so it leaves
//! no file behind. Such a socket has no permissions, so both ends check that the other is the same
//! user. A connection carries one JSON request and one JSON response, each ended by a shutdown.

use clap::Subcommand;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use treering_cli::base::exit::{Exit, Result};
use treering_dataplane::base::task;

const MESSAGE_BYTES_MAX: u64 = 16 << 10;
/// The time that a client has to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The subcommands of `treering demo`.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, Subcommand)]
pub(super) enum Action {
    /// Kill a node of the running demo with SIGKILL
    ///
    /// Pass the same --port and --host as to `treering demo`.
    Kill {
        /// Node ID
        id: u16,
    },
    /// Start a node of the running demo again, with its data
    ///
    /// Returns when the node serves clients. A node that is still running is killed first. Pass the
    /// same --port and --host as to `treering demo`.
    Restart {
        /// Node ID
        id: u16,
    },
}

/// The message for the user, on success and on failure.
type Response = std::result::Result<String, String>;

fn socket_name(first: SocketAddr) -> String {
    format!("\0treering-demo-{first}")
}

/// Receives the actions for a demo.
pub(super) struct Listener(mpsc::Receiver<(Action, Connection)>);

/// A client that waits for the response to its action.
pub(super) struct Connection(UnixStream);

impl Listener {
    /// Listens on the socket of the demo whose node 1 has the address `first`.
    pub(super) fn bind(first: SocketAddr) -> Result<Listener> {
        let socket = UnixListener::bind(socket_name(first)).map_err(|error| {
            Exit::Failed.with_message(format!(
                "cannot open the control socket: {error}; if another demo uses {first}, stop it \
                 or choose other ports with --port"
            ))
        })?;
        let (sender, receiver) = mpsc::channel(1);
        task::spawn(async move {
            loop {
                let Ok((mut stream, _)) = socket.accept().await else {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                // A client that is not `treering demo` of this user gets no response.
                if check_user(&stream).is_ok()
                    && let Ok(Ok(action)) =
                        tokio::time::timeout(REQUEST_TIMEOUT, read(&mut stream)).await
                    && sender.send((action, Connection(stream))).await.is_err()
                {
                    return;
                }
            }
        });
        Ok(Listener(receiver))
    }

    /// Returns the next action. It is safe to cancel.
    pub(super) async fn accept(&mut self) -> Option<(Action, Connection)> {
        self.0.recv().await
    }
}

impl Connection {
    pub(super) async fn respond(mut self, response: Response) {
        // The action has been executed, even if the client has gone.
        let _ = write(&mut self.0, &response).await;
    }
}

/// Sends an action to the demo whose node 1 has the address `first`, and returns its response.
pub(super) async fn send(first: SocketAddr, action: Action) -> Result<String> {
    let mut stream = UnixStream::connect(socket_name(first)).await.map_err(|_| {
        Exit::Unreachable.with_message(format!(
            "no demo is running at {first}; start one with `treering demo`, or pass the --port \
             that it was started with"
        ))
    })?;
    let exchange = async {
        check_user(&stream)?;
        write(&mut stream, &action).await?;
        read::<Response>(&mut stream).await
    };
    let response = exchange.await.map_err(|error| {
        Exit::Unreachable.with_message(format!("cannot control the demo at {first}: {error}"))
    })?;
    response.map_err(|message| Exit::Failed.with_message(message))
}

fn check_user(stream: &UnixStream) -> io::Result<()> {
    // SAFETY: `geteuid` has no preconditions.
    let user = unsafe { libc::geteuid() };
    match stream.peer_cred()?.uid() == user {
        true => Ok(()),
        false => Err(io::Error::other("it belongs to another user")),
    }
}

async fn write(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    match stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await? {
        0 => Err(io::Error::other("it has closed the connection")),
        _ => Ok(serde_json::from_slice(&bytes)?),
    }
}
