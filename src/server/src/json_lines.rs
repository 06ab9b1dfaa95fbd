//! The framing of peer protocols that send one line of JSON in each direction.

use std::io;

use raft::PeerStream;
use serde::{Serialize, de::DeserializeOwned};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

const MESSAGE_BYTES_MAX: u64 = 1 << 20;

pub async fn send(stream: &mut impl PeerStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    stream.flush().await
}

pub async fn receive<T: DeserializeOwned>(stream: &mut impl PeerStream) -> io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}
