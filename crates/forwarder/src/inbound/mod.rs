//! Serves the connection of a client.
//!
//! Its first byte tells SOCKS5 from HTTP. Tunnels are opened without an HTTP library, so that they keep none of its buffers.
//! Plain HTTP goes to [`plain`].

mod client_stream;
mod control;
mod head;
mod headers;
pub(crate) mod metrics;
mod plain;
mod proxy_answer;
mod read_ahead;
#[cfg(test)]
mod response_cases;
mod socks5;
mod upload;
mod upstream;

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use proxy_dial::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use self::head::Head;
use crate::destination::Destination;
use crate::fleet::{self, Caller, Fleet, Tunnel, Usage};
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::relay::{Stream, relay};
use crate::user::{Access, Selection};

/// How long a refused client may go on sending. If we closed with unread bytes, it could lose the response.
const LINGER: Duration = Duration::from_secs(1);
/// How long a client must have waited for its tunnel before closing its side counts as hanging up. A client that closes
/// its side at once may still want the response.
const HANG_UP_AFTER: Duration = Duration::from_secs(1);

/// A client that has connected to one of the forwarder's ports.
pub(crate) struct Client {
    pub(crate) fleet: Arc<Fleet>,
    /// The port on the client's side of its connection.
    pub(crate) port: u16,
    /// Whether the port answers 407 to a client that sends no user name.
    pub(crate) challenges: bool,
    /// Whether there is room for this connection. Otherwise it is refused.
    pub(crate) is_admitted: bool,
    /// Its place among the open connections, which becomes free when it is dropped.
    pub(crate) _permit: Option<OwnedSemaphorePermit>,
}

/// The connection of a client, with the bytes that were read and not used yet.
struct Inbound {
    stream: TcpStream,
    buffer: Vec<u8>,
    /// The protocol in which a refusal has to be written.
    protocol: Protocol,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Http,
    Socks5(socks5::Step),
}

/// Why a handshake has ended early.
enum Stop {
    Refused(ForwarderRefusal),
    HungUp,
}

impl From<ForwarderRefusal> for Stop {
    fn from(refusal: ForwarderRefusal) -> Self {
        Self::Refused(refusal)
    }
}

/// What follows a successful handshake.
enum Next {
    Tunnel(Usage, Connection),
    /// Requests of plain HTTP follow. If they come through a tunnel to the forwarder itself, this has what the tunnel's
    /// user name has selected.
    Requests(Option<Selection>),
}

/// The result of a parser: a message and its length in bytes, or `None` if the message is not complete yet.
type Parsed<T> = Result<Option<(T, usize)>, ForwarderRefusal>;

impl Inbound {
    /// Reads until `parse` has a whole message, and takes that from the buffer.
    async fn read<T>(&mut self, mut parse: impl FnMut(&[u8]) -> Parsed<T>) -> Result<T, Stop> {
        loop {
            if let Some((message, length)) = parse(&self.buffer)? {
                self.buffer.drain(..length);
                return Ok(message);
            }
            self.buffer.reserve(1024);
            if let Ok(0) | Err(_) = self.stream.read_buf(&mut self.buffer).await {
                return Err(Stop::HungUp);
            }
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), Stop> {
        self.stream.write_all(bytes).await.map_err(|_| Stop::HungUp)
    }

    /// Returns if the client gives up while it waits for its tunnel.
    async fn hung_up(&self) {
        tokio::time::sleep(HANG_UP_AFTER).await;
        let has_sent_more =
            !self.buffer.is_empty() || matches!(self.stream.peek(&mut [0]).await, Ok(1..));
        if has_sent_more {
            std::future::pending::<()>().await;
        }
    }

    async fn refuse(&mut self, refusal: &ForwarderRefusal) {
        let response = match self.protocol {
            Protocol::Http => refusal.to_http().into_bytes(),
            Protocol::Socks5(step) => socks5::refusal(step, refusal),
        };
        let stream = &mut self.stream;
        let send = async {
            stream.write_all(&response).await?;
            stream.shutdown().await?;
            tokio::io::copy(stream, &mut tokio::io::sink()).await
        };
        drop(timeout(LINGER, send).await);
    }
}

impl Client {
    pub(crate) async fn serve(self, stream: TcpStream) {
        let mut inbound = Inbound {
            stream,
            buffer: Vec::new(),
            protocol: Protocol::Http,
        };
        // The large futures are boxed, so that they take no memory in the task of an open tunnel.
        match Box::pin(self.handshake(&mut inbound)).await {
            Ok(Next::Tunnel(usage, mut proxy)) => {
                inbound.buffer.shrink_to_fit();
                run_tunnel(&mut inbound.stream, &mut proxy, inbound.buffer, &usage).await;
            },
            Ok(Next::Requests(selection)) => {
                let (reader, writer) = inbound.stream.into_split();
                let stream = tokio::io::join(Cursor::new(inbound.buffer).chain(reader), writer);
                Box::pin(plain::serve(&self, Box::new(stream), selection)).await;
            },
            Err(Stop::Refused(refusal)) => {
                self.fleet.record_refusal(&refusal);
                Box::pin(inbound.refuse(&refusal)).await;
            },
            Err(Stop::HungUp) => {},
        }
    }

    fn access(&self) -> Access<'_> {
        Access {
            config: &self.fleet.config,
            challenges: self.challenges,
        }
    }

    /// Reads the client's first request. If that asks for a tunnel, it opens the tunnel and confirms it.
    async fn handshake(&self, inbound: &mut Inbound) -> Result<Next, Stop> {
        let limit = self.fleet.config.handshake_timeout;
        let request = timeout(limit, self.read_request(inbound))
            .await
            .map_err(|_| {
                RefusalKind::HandshakeTimeout.because(format!(
                    "the request was not complete within {}s",
                    limit.as_secs()
                ))
            })??;
        if !self.is_admitted {
            let text = format!(
                "{} connections are open: raise --max-connections, and ulimit -Hn to more than twice that",
                self.fleet.config.max_connections
            );
            return Err(RefusalKind::TooManyConnections.because(text).into());
        }
        let Some((selection, to)) = request else {
            return Ok(Next::Requests(None));
        };
        let next = if to.is_control()? {
            Next::Requests(Some(selection))
        } else {
            tokio::select! {
                biased;
                opened = self.open_tunnel(selection, &to) => opened.map(|(usage, proxy)| Next::Tunnel(usage, proxy))?,
                () = inbound.hung_up() => return Err(Stop::HungUp),
            }
        };
        if inbound.protocol == Protocol::Http {
            let mut response =
                String::with_capacity(128) + "HTTP/1.1 200 Connection established\r\n";
            if let Next::Tunnel(usage, _) = &next {
                let lines = usage.headers();
                response.extend(lines.flat_map(|(name, value)| [name, ": ", value, "\r\n"]));
            }
            inbound.write((response + "\r\n").as_bytes()).await?;
        } else {
            inbound.write(&socks5::SUCCESS).await?;
        }
        Ok(next)
    }

    /// Returns who wants a tunnel to where; `None` for plain HTTP, whose request stays in the buffer.
    async fn read_request(
        &self,
        inbound: &mut Inbound,
    ) -> Result<Option<(Selection, Destination)>, Stop> {
        // The length 0 leaves the first byte in the buffer.
        let first = inbound
            .read(|bytes| Ok(bytes.first().map(|first| (*first, 0))))
            .await?;
        if first == socks5::VERSION {
            return socks5::read_request(inbound, self.access()).await.map(Some);
        }
        match inbound.read(head::parser()).await? {
            Head::Connect {
                authority,
                authorization,
            } => {
                let selection = self.access().of_header(authorization.as_deref())?;
                Ok(Some((selection, Destination::parse(&authority, None)?)))
            },
            Head::Other => Ok(None),
        }
    }

    async fn open_tunnel(
        &self,
        selection: Selection,
        to: &Destination,
    ) -> Result<(Usage, Connection), ForwarderRefusal> {
        fleet::connect(&self.fleet, self.caller(selection), to, None, &mut Tunnel).await
    }

    fn caller(&self, selection: Selection) -> Caller {
        Caller {
            selection,
            port: self.port,
        }
    }
}

/// Copies bytes until the tunnel ends or its exit closes it. `early` is what the client has sent already.
async fn run_tunnel(
    client: &mut impl Stream,
    proxy: &mut impl Stream,
    early: Vec<u8>,
    usage: &Usage,
) {
    tokio::select! {
        biased;
        () = usage.closed() => {},
        () = relay(client, proxy, early, |sent, received| usage.count(sent, received)) => {},
    }
}
