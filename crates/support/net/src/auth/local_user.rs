//! Finds out which user has opened a connection from this machine, so that a port without credentials
//! serves only its owner. Linux answers this through `sock_diag(7)`.

#![allow(
    unsafe_code,
    reason = "the standard library has neither netlink sockets nor user ids"
)]

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    os::fd::FromRawFd as _,
    sync::LazyLock,
};

/// Root can read the run's folder anyway. It also owns the sockets of many port forwarders.
const ROOT: u32 = 0;

// These are Linux's values. The `libc` crate has them only there.
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_CLOEXEC: i32 = 0o2_000_000;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;

/// The sizes of `nlmsghdr` with `inet_diag_req_v2`, and with `inet_diag_msg`.
const REQUEST_BYTES: u32 = 72;
const REPLY_BYTES: usize = 88;

/// Returns the user who runs this process.
pub(super) fn current() -> u32 {
    // SAFETY: the call takes no arguments, and can't fail.
    unsafe { libc::geteuid() }
}

/// Returns whether the connection is known to come from `owner` or root.
pub(super) fn is_owner(owner: u32, client: SocketAddr, server: SocketAddr) -> bool {
    // A socket that has been closed is listed as root's, so its last request could be anyone's.
    find_socket(client, server)
        .is_ok_and(|socket| socket.is_open && (socket.user == owner || socket.user == ROOT))
}

/// Returns whether this system tells who has opened a connection. macOS and some sandboxes don't.
pub(super) fn is_supported() -> bool {
    static IS_SUPPORTED: LazyLock<bool> =
        LazyLock::new(|| recognizes_own_connection().unwrap_or(false));
    *IS_SUPPORTED
}

fn recognizes_own_connection() -> io::Result<bool> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let server = listener.local_addr()?;
    let stream = TcpStream::connect(server)?;
    Ok(is_owner(current(), stream.local_addr()?, server))
}

struct ClientSocket {
    user: u32,
    is_open: bool,
}

fn find_socket(client: SocketAddr, server: SocketAddr) -> io::Result<ClientSocket> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let kind = libc::SOCK_DGRAM | SOCK_CLOEXEC;
    // SAFETY: the call takes no pointers.
    let descriptor = unsafe { libc::socket(AF_NETLINK, kind, NETLINK_SOCK_DIAG) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor has just been opened, and nothing else owns it.
    let mut kernel = unsafe { File::from_raw_fd(descriptor) };

    // The kernel queues its reply before `write` returns, so `read` doesn't block.
    kernel.write_all(&request(client, server))?;
    let mut reply = [0; 512];
    let length = kernel.read(&mut reply)?;
    if length < REPLY_BYTES || reply[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(io::ErrorKind::NotFound.into());
    }

    // The message ends with the user and the inode.
    let (words, _) = reply[REPLY_BYTES - 8..].as_chunks();
    Ok(ClientSocket {
        user: u32::from_ne_bytes(words[0]),
        is_open: u32::from_ne_bytes(words[1]) != 0,
    })
}

/// Encodes the query for the client's end of a TCP connection.
fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let addresses = [client, server].map(|end| end.ip().to_canonical());
    let family = match addresses[0] {
        IpAddr::V4(_) => libc::AF_INET,
        IpAddr::V6(_) => libc::AF_INET6,
    };

    let mut bytes = Vec::from(REQUEST_BYTES.to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.extend([0; 8]); // The sequence number and the sender.
    bytes.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    bytes.extend([0xff; 4]); // Any state.
    bytes.extend(client.port().to_be_bytes());
    bytes.extend(server.port().to_be_bytes());
    for address in addresses {
        match address {
            IpAddr::V4(address) => bytes.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
    }
    bytes.extend([0; 4]); // Any interface.
    bytes.extend([0xff; 8]); // No cookie.
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: sock_diag")]
    fn a_connection_belongs_to_its_user_while_it_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();

        assert_eq!(find_socket(client, server).unwrap().user, current());
        assert!(is_supported());
        assert!(is_owner(current(), client, server));
        assert_eq!(is_owner(current() + 1, client, server), current() == ROOT);
        drop(stream);
        assert!(!is_owner(current(), client, server));
    }

    #[test]
    fn a_connection_that_the_system_does_not_know_is_nobody_s() {
        let [client, server] = [1, 2].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        assert!(find_socket(client, server).is_err());
        assert!(!is_owner(current(), client, server));
    }
}
