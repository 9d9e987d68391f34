//! The traffic of the benchmark `forwarder`. Here are both ends of its tunnels: the clients, and an upstream
//! proxy that also plays the sites. They use threads and blocking calls, so nearly all of their time is spent in
//! the kernel.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;

/// A site that answers one message, and closes the tunnel.
const SHORT: &str = "short.example.com:443";
/// A site that answers one message, and leaves the tunnel open.
const IDLE: &str = "idle.example.com:443";
/// A site that sends without end.
const DOWNLOAD: &str = "download.example.com:443";

/// The first message in each tunnel. It has about the size of a TLS ClientHello.
const MESSAGE: [u8; 512] = [7; 512];
const CHUNK_BYTES: usize = 256 * 1024;
const UPSTREAM_THREADS: usize = 64;
/// The number of threads that open the idle tunnels.
const IDLE_CLIENTS: u8 = 32;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Upstream {
    pub(crate) address: SocketAddr,
    idle: Arc<Mutex<Vec<TcpStream>>>,
}

impl Upstream {
    /// Starts the upstream proxy. Its threads end with the process.
    pub(crate) fn start() -> Result<Self> {
        let listener = Arc::new(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
        let idle = Arc::<Mutex<Vec<TcpStream>>>::default();
        for _ in 0..UPSTREAM_THREADS {
            let listener = Arc::clone(&listener);
            let idle = Arc::clone(&idle);
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    // Downloads end with an error. The client notices all others.
                    if let Ok(Some(stream)) = serve(stream) {
                        idle.lock().push(stream);
                    }
                }
            });
        }
        let address = listener.local_addr()?;
        Ok(Self { address, idle })
    }

    pub(crate) fn close_idle_tunnels(&self) {
        self.idle.lock().clear();
    }
}

/// Serves one connection as the upstream proxy and as the site behind it. Returns the stream if it is to stay
/// open.
fn serve(mut stream: TcpStream) -> io::Result<Option<TcpStream>> {
    let head = read_head(&mut stream)?;
    let Some(target) = head.strip_prefix("CONNECT ") else {
        // A probe of the operator.
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
        return Ok(None);
    };
    stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    let mut message = [0; MESSAGE.len()];
    stream.read_exact(&mut message)?;
    stream.write_all(&message)?;
    if target.starts_with(DOWNLOAD) {
        let chunk = vec![7; CHUNK_BYTES];
        loop {
            stream.write_all(&chunk)?;
        }
    }
    Ok(target.starts_with(IDLE).then_some(stream))
}

/// Reads the head of a request or a response. Nothing follows a head until it is answered, so this cannot read
/// too much.
fn read_head(stream: &mut TcpStream) -> io::Result<String> {
    let mut buffer = [0; 2048];
    let mut length = 0;
    while !buffer[..length].ends_with(b"\r\n\r\n") {
        match stream.read(&mut buffer[length..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => length += read,
        }
    }
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// Opens a tunnel with the user name `account-7`, and checks that a message comes back unchanged.
fn open(proxy: SocketAddr, target: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(proxy).context("cannot connect")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nProxy-Authorization: Basic YWNjb3VudC03Ong=\r\n\r\n"
    );
    stream.write_all(request.as_bytes())?;
    let head = read_head(&mut stream).context("no response to CONNECT")?;
    // The status follows the eight characters of `HTTP/1.1`.
    ensure!(head.get(8..12) == Some(" 200"), "CONNECT failed: {head}");
    stream.write_all(&MESSAGE)?;
    let mut answer = [0; MESSAGE.len()];
    stream.read_exact(&mut answer).context("no answer")?;
    ensure!(answer == MESSAGE, "the answer has changed on its way");
    Ok(stream)
}

/// Opens `count` tunnels that stay open, from several threads.
pub(crate) fn open_idle(proxy: SocketAddr, count: u32) -> Result<Vec<TcpStream>> {
    thread::scope(|scope| {
        let open_share = |first| {
            let share = (first..count).step_by(IDLE_CLIENTS.into());
            scope.spawn(move || share.map(|_| open(proxy, IDLE)).collect::<Result<Vec<_>>>())
        };
        let clients: Vec<_> = (0..IDLE_CLIENTS.into()).map(open_share).collect();
        let shares = clients.into_iter().map(join).collect::<Result<Vec<_>>>()?;
        Ok(shares.into_iter().flatten().collect())
    })
}

fn join<T>(client: thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    client.join().map_err(|_| anyhow!("a client panicked"))?
}

/// Opens a tunnel and waits for its end. The site closes first, so that no client port is blocked by `TIME_WAIT`.
pub(crate) fn use_one_tunnel(proxy: SocketAddr) -> Result<()> {
    let rest = open(proxy, SHORT)?.read(&mut [0])?;
    ensure!(rest == 0, "the tunnel has more bytes than the site sent");
    Ok(())
}

/// A function that sends traffic through a proxy until the flag is set. It returns its *units*: the tunnels or the GiB
/// that it has got.
pub(crate) type Client = fn(SocketAddr, &AtomicBool) -> Result<f64>;

/// A client that uses one tunnel after another, and counts them.
pub(crate) fn use_tunnels(proxy: SocketAddr, stop: &AtomicBool) -> Result<f64> {
    let mut tunnels = 0.0;
    while !stop.load(Ordering::Relaxed) {
        use_one_tunnel(proxy)?;
        tunnels += 1.0;
    }
    Ok(tunnels)
}

/// A client that downloads through one tunnel, and counts GiB.
pub(crate) fn download(proxy: SocketAddr, stop: &AtomicBool) -> Result<f64> {
    let mut stream = open(proxy, DOWNLOAD)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut bytes = 0.0;
    while !stop.load(Ordering::Relaxed) {
        let read = stream.read(&mut buffer)?;
        ensure!(read > 0, "the download has ended");
        bytes += f64::from(u32::try_from(read)?);
    }
    Ok(bytes / f64::from(1 << 30))
}

/// Runs several clients at a time, and adds up their units.
pub(crate) fn run(client: Client, count: u16, proxy: SocketAddr, time: Duration) -> Result<f64> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let clients: Vec<_> = (0..count)
            .map(|_| scope.spawn(|| client(proxy, &stop)))
            .collect();
        thread::sleep(time);
        stop.store(true, Ordering::Relaxed);
        clients.into_iter().map(join).sum()
    })
}
