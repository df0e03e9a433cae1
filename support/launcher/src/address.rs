//! Addresses that no other test on this machine uses.

use std::cell::RefCell;
use std::io;
use std::net::TcpListener;
use std::os::fd::FromRawFd;

thread_local! {
    static RESERVATIONS: RefCell<Vec<TcpListener>> = const { RefCell::new(Vec::new()) };
}

/// Returns a port that is reserved on every local address until the calling thread ends.
///
/// The reservation is a socket that is bound but never listens. Connections are refused, and the
/// kernel assigns the port to no other socket, even while the node is down. A server that names the
/// port and sets `SO_REUSEADDR`, as Rust and Go do, can listen on it.
pub fn reserve_port() -> io::Result<u16> {
    let check = |result| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) };
    // SAFETY: the descriptor is new, so the listener owns it. Each pointer refers to a local value
    // of the given size, and zeros are a valid `sockaddr_in`.
    let socket = unsafe {
        let fd = check(libc::socket(libc::AF_INET, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0))?;
        let socket = TcpListener::from_raw_fd(fd);
        let any = libc::sockaddr_in { sin_family: libc::AF_INET as _, ..std::mem::zeroed() };
        check(libc::bind(fd, (&raw const any).cast(), size_of_val(&any) as _))?;
        // Set after `bind`, which therefore chooses a port that is shared with nothing.
        let (name, on) = (libc::SO_REUSEADDR, 1_i32);
        check(libc::setsockopt(fd, libc::SOL_SOCKET, name, (&raw const on).cast(), 4))?;
        socket
    };
    let port = socket.local_addr()?.port();
    RESERVATIONS.with_borrow_mut(|sockets| sockets.push(socket));
    Ok(port)
}

/// Returns `127.0.0.1` with a port from [`reserve_port`].
pub fn free_address() -> io::Result<String> {
    Ok(format!("127.0.0.1:{}", reserve_port()?))
}

/// Returns a loopback host for programs with fixed ports. It is derived from a reserved port, so it
/// is unique until the calling thread ends.
pub fn private_host() -> io::Result<String> {
    let [high, low] = reserve_port()?.to_be_bytes();
    Ok(format!("127.100.{high}.{low}"))
}
