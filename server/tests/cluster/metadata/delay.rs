//! A TCP proxy on loopback that delays traffic, to simulate a long-distance link.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::sync::{Arc, Weak};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// The host that a node behind the proxy must advertise. The node itself listens on 127.0.0.1.
pub(super) const HOST: &str = "127.0.0.2";

/// Forwards connections until it is dropped.
pub(super) struct Proxy {
    address: String,
    is_open: Option<Arc<()>>,
}

impl Proxy {
    /// Listens on [`HOST`] at the port of `target`, and adds `round_trip` to every exchange.
    pub(super) fn start(target: &str, round_trip: Duration) -> Proxy {
        let address = target.replace("127.0.0.1", HOST);
        let listener = TcpListener::bind(&address).unwrap();
        let (target, is_open) = (target.to_owned(), Arc::new(()));
        let weak_open: Weak<()> = Arc::downgrade(&is_open);
        spawn(move || {
            for client_stream in
                listener.incoming().flatten().take_while(|_| weak_open.strong_count() > 0)
            {
                let Ok(target_stream) = TcpStream::connect(&target) else { continue };
                let (client_copy, target_copy) =
                    (client_stream.try_clone().unwrap(), target_stream.try_clone().unwrap());
                // A real TCP handshake takes one round trip before the first byte is sent.
                let handshake_end = Instant::now() + round_trip;
                spawn(move || forward(client_stream, target_stream, handshake_end, round_trip / 2));
                spawn(move || forward(target_copy, client_copy, handshake_end, round_trip / 2));
            }
        });
        Proxy { address, is_open: Some(is_open) }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_open = None;
        // Wakes the accepting thread. If that fails, the thread has ended already.
        let _ = TcpStream::connect(&self.address);
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, handshake_end: Instant, delay: Duration) {
    let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
    spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let due = Instant::now().max(handshake_end) + delay;
            if sender.send((due, buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    });
    // Errors mean that the other side has closed the connection.
    let _ = to.set_nodelay(true);
    for (due, bytes) in receiver {
        sleep(due.saturating_duration_since(Instant::now()));
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
