//! A TCP relay to the API server, which counts the bytes that its clients send.

use std::{
    fs, io,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{cluster::Cluster, error::BenchError};

/// A relay, which runs until the async runtime stops.
pub struct Relay {
    bytes_sent: Arc<AtomicU64>,
}

impl Relay {
    /// Starts the relay, and writes a `kubeconfig` that points to it.
    pub async fn start(cluster: &Cluster, kubeconfig: &Path) -> Result<Self, BenchError> {
        let server = cluster.config.cluster_url.authority().and_then(|authority| authority.as_str().parse().ok());
        let server: SocketAddr = server.expect("the testbed's server listens on an IP and port");
        // The server's certificate is valid for any port of this IP.
        let listener = TcpListener::bind((server.ip(), 0)).await.map_err(BenchError::file("the relay's socket"))?;
        let address = listener.local_addr().map_err(BenchError::file("the relay's socket"))?;

        let original = cluster.kubeconfig.as_ref().expect("the testbed's cluster has a kubeconfig");
        let text = fs::read_to_string(original).map_err(BenchError::file(original))?;
        let text = text.replace(&server.to_string(), &address.to_string());
        fs::write(kubeconfig, text).map_err(BenchError::file(kubeconfig))?;

        let bytes_sent = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&bytes_sent);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // The client reports a failed connection.
                tokio::spawn(forward(client, server, Arc::clone(&counter)));
            }
        });
        Ok(Self { bytes_sent })
    }

    /// The total over all connections, including TLS.
    pub fn bytes_sent(&self) -> u64 {
        self.bytes_sent.load(Ordering::Relaxed)
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, bytes_sent: Arc<AtomicU64>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let requests = async {
        let mut from_client = BufReader::new(from_client);
        loop {
            let chunk = from_client.fill_buf().await?;
            let length = chunk.len();
            if length == 0 {
                return to_server.shutdown().await;
            }
            to_server.write_all(chunk).await?;
            from_client.consume(length);
            bytes_sent.fetch_add(length as u64, Ordering::Relaxed);
        }
    };
    let responses = async {
        tokio::io::copy(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(requests, responses).map(drop)
}
