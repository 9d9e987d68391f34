//! Shows that this process is alive, and tells whether another one is.
//!
//! The containers of a pod share a network namespace. Each client binds an abstract Unix socket
//! there, which the kernel closes when the process ends. `docs/reference/protocol.md` has the
//! format, which the Python client uses too.

use std::io;

/// A client as the other processes of its network namespace see it.
pub(super) struct Process {
    /// The value of the label `client`.
    pub(super) name: String,
    /// The value of the label `network`. Without a socket it is the name, so that no other process
    /// judges our leases.
    pub(super) network: String,
    socket: Option<system::Socket>,
}

impl Process {
    pub(super) fn new(name: &str) -> Self {
        let bound = system::network().and_then(|network| Ok((network, system::bind(name)?)));
        let (network, socket) = bound.ok().unzip();
        Self {
            name: name.to_owned(),
            network: network.unwrap_or_else(|| name.to_owned()),
            socket,
        }
    }

    /// Whether it is certain that the process with this name, which ran in our network namespace,
    /// has ended.
    pub(super) fn sees_end_of(&self, name: &str) -> bool {
        let is_allowed = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || it == b'-';
        if self.socket.is_none() || name.is_empty() || !name.bytes().all(is_allowed) {
            return false;
        }
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        // Our own socket shows that we may connect at all.
        system::connect(name).is_err_and(is_refused) && system::connect(&self.name).is_ok()
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    use std::{fs, io};

    use crawl_api::names::LABEL_CLIENT;

    pub(super) type Socket = UnixDatagram;

    pub(super) fn network() -> io::Result<String> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let inode = fs::metadata("/proc/self/ns/net")?.ino();
        Ok(format!("{}.{inode}", boot.trim()))
    }

    fn address(name: &str) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("{LABEL_CLIENT}={name}"))
    }

    pub(super) fn bind(name: &str) -> io::Result<Socket> {
        UnixDatagram::bind_addr(&address(name)?)
    }

    /// Nothing is sent, so the other process need not be running at the moment.
    pub(super) fn connect(name: &str) -> io::Result<()> {
        UnixDatagram::unbound()?.connect_addr(&address(name)?)
    }
}

/// Only Linux has abstract sockets.
#[cfg(not(target_os = "linux"))]
mod system {
    use std::io;

    pub(super) type Socket = std::convert::Infallible;

    pub(super) fn network() -> io::Result<String> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn bind(_: &str) -> io::Result<Socket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn connect(_: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
