//! The connection from a mock proxy to a target. It counts its bytes, and when it ends, it logs
//! which *binding* has used it. A binding is one assignment of the proxy to a lease.

use std::{
    future::pending,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, copy_bidirectional},
    net::TcpStream,
};

use super::{
    Gate, Spec,
    dial::{self, dial},
};
use crate::logins::{Caller, normal_host};

pub(super) struct Upstream {
    stream: TcpStream,
    /// The owner of the client's login. It is `None` if the proxy has no login for each lease.
    caller: Option<Caller>,
    host: String,
    sent_bytes: usize,
    received_bytes: usize,
}

impl Upstream {
    pub(super) async fn open(
        host: &str,
        port: u16,
        spec: &Spec,
        caller: Option<Caller>,
    ) -> Result<Self, dial::Error> {
        Ok(Self {
            stream: dial(host, port, spec).await?,
            caller,
            host: normal_host(host),
            sent_bytes: 0,
            received_bytes: 0,
        })
    }

    /// Copies bytes in both directions until both sides have closed. If the proxy checks a login
    /// for each lease, it has a `gate`, which also closes the tunnel some time after its binding
    /// has ended.
    pub(super) async fn tunnel(
        mut self,
        mut client: impl AsyncRead + AsyncWrite + Unpin,
        gate: Option<&Gate>,
    ) -> io::Result<()> {
        let caller = self.caller.clone();
        let expired = async {
            match gate.zip(caller) {
                Some((gate, caller)) => gate.tunnel_expired(&caller).await,
                None => pending().await,
            }
        };
        tokio::select! {
            copied = copy_bidirectional(&mut client, &mut self) => copied.map(drop),
            () = expired => Err(io::Error::other("the binding has ended")),
        }
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        if let Some(Caller::Binding(binding)) = &self.caller {
            tracing::debug!(
                proxy_uid = binding.proxy_uid,
                token = binding.token,
                host = self.host,
                sent_bytes = self.sent_bytes,
                received_bytes = self.received_bytes,
                "a binding has used the proxy"
            );
        }
    }
}

impl AsyncRead for Upstream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.received_bytes += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Upstream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.sent_bytes += written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
