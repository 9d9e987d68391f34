//! The limits of a connection.

use std::time::Duration;

/// Timeouts and sizes of each connection. Most defaults are those of `k8s.io/apiserver`.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum duration of the TLS handshake.
    pub handshake_timeout: Duration,
    /// Maximum time to wait for an HTTP/1.1 request and its headers. It also closes idle HTTP/1.1 connections.
    pub header_read_timeout: Duration,
    /// How long an HTTP/2 connection may be idle.
    pub idle_timeout: Duration,
    /// How long a client may take to read a response, except for endless ones such as watches. On a WebSocket, it applies to
    /// each write.
    pub response_timeout: Duration,
    /// The largest size of the headers of a request.
    pub max_header_bytes: u32,
    /// Concurrent requests per HTTP/2 connection. kube-apiserver sends the requests of all users over a few connections,
    /// so a low limit would block the whole API group.
    pub max_concurrent_streams: u32,
    /// The flow control window of an HTTP/2 stream in bytes, and also the largest frame. The window of the connection is
    /// `max_concurrent_streams` times as large.
    pub stream_window: u32,
    /// How often a silent client with open streams or a WebSocket is pinged.
    pub ping_interval: Duration,
    /// How long a client may take to respond to a ping.
    pub ping_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshake_timeout: Duration::from_secs(10),
            header_read_timeout: Duration::from_secs(32),
            idle_timeout: Duration::from_secs(90),
            // kube-apiserver cancels requests after a minute.
            response_timeout: Duration::from_secs(70),
            max_header_bytes: 1 << 20,
            max_concurrent_streams: 1000,
            stream_window: 256 << 10,
            ping_interval: Duration::from_secs(30),
            ping_timeout: Duration::from_secs(20),
        }
    }
}

impl Limits {
    /// Flow control window of the connection, at most the maximum of HTTP/2.
    pub(crate) fn connection_window(&self) -> u32 {
        const MAX_WINDOW: u32 = (1 << 31) - 1;
        self.stream_window
            .saturating_mul(self.max_concurrent_streams)
            .min(MAX_WINDOW)
    }
}
