//! TCP load in the manner of netperf's TCP_STREAM, TCP_RR and TCP_CRR, between threads in two network namespaces.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use nemesis::machines::namespaces::Network;
use rustix::net::{Shutdown, sockopt};

const CHUNK_BYTES: usize = 128 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of a connection whose data the server discards. It replies to any other byte.
const DISCARD: u8 = 0;
const REQUEST: u8 = 1;

/// Runs `work` on a thread in `network`.
pub fn inside<T: Send>(network: &Network, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let joined = thread::scope(|scope| scope.spawn(|| network.enter().and_then(|()| work())).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Serves one connection at a time, until it is dropped.
pub struct Server(TcpListener);

impl Server {
    /// Listens in `network`. Every response is the byte `id`.
    pub fn start(network: &Network, port: u16, id: u8) -> io::Result<Self> {
        let listener = inside(network, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))?;
        let server = Self(listener.try_clone()?);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                // Every connection ends with a reset.
                let _ = serve(stream, id);
            }
        });
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // This makes the thread's `accept` fail.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Both);
    }
}

fn serve(mut stream: TcpStream, id: u8) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut request = [0];
    loop {
        stream.read_exact(&mut request)?;
        if request == [DISCARD] {
            let mut chunk = vec![0; CHUNK_BYTES];
            while stream.read(&mut chunk)? > 0 {}
            return Ok(());
        }
        stream.write_all(&[id])?;
    }
}

/// Sends data for `duration`, and returns the throughput in Gbit/s.
pub fn throughput(target: SocketAddr, duration: Duration) -> io::Result<f64> {
    let mut stream = connect(target)?;
    let chunk = vec![DISCARD; CHUNK_BYTES];
    let seconds_per_chunk = mean_seconds(duration, || stream.write_all(&chunk))?;
    Ok(8.0 * CHUNK_BYTES as f64 / seconds_per_chunk / 1e9)
}

/// The mean time of a request and its response on one connection, in microseconds.
pub fn round_trip(target: SocketAddr, duration: Duration) -> io::Result<f64> {
    let mut stream = connect(target)?;
    Ok(mean_seconds(duration, || request(&mut stream).map(drop))? * 1e6)
}

/// The mean time of a request and its response on a new connection, in microseconds.
pub fn connect_and_round_trip(target: SocketAddr, duration: Duration) -> io::Result<f64> {
    Ok(mean_seconds(duration, || server_id(target).map(drop))? * 1e6)
}

/// The ID of the server that a new connection reaches.
pub fn server_id(target: SocketAddr) -> io::Result<u8> {
    request(&mut connect(target)?)
}

fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    // Closing with a reset avoids TIME_WAIT, which would exhaust the source ports.
    sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
    Ok(stream)
}

fn request(stream: &mut TcpStream) -> io::Result<u8> {
    stream.write_all(&[REQUEST])?;
    let mut response = [0];
    stream.read_exact(&mut response)?;
    Ok(response[0])
}

fn mean_seconds(duration: Duration, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let (start, mut count) = (Instant::now(), 0_u32);
    while start.elapsed() < duration {
        operation()?;
        count += 1;
    }
    Ok(start.elapsed().as_secs_f64() / f64::from(count))
}
