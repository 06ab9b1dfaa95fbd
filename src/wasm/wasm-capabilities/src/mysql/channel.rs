//! The packet layer of MySQL's protocol.

use std::sync::Arc;

use futures::FutureExt;
use mysql_common::{
    io::ParseBuf,
    proto::{MyDeserialize, MySerialize},
};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::{Error, options::SslMode, tls};
use crate::{
    Host,
    charge::Charge,
    database::{Stream, start_tls_with_config},
};

pub(super) const OK: u8 = 0x00;
/// Ends a list of columns or rows. During authentication, it requests another plugin.
pub(super) const EOF: u8 = 0xfe;
const ERR: u8 = 0xff;
/// A frame of this size is continued by the next one.
const FRAME_BYTES_MAX: usize = 0xff_ffff;
const MESSAGE_BYTES_MAX: usize = 512;

pub(super) struct Channel {
    host: Arc<dyn Host>,
    stream: BufReader<Box<dyn Stream>>,
    sequence: u8,
}

impl Channel {
    pub fn new(host: Arc<dyn Host>, stream: Box<dyn Stream>) -> Self {
        Self { host, stream: BufReader::new(stream), sequence: 0 }
    }

    pub async fn start_tls(self, name: &str, mode: SslMode) -> Result<Self, Error> {
        let config = tls::config(&*self.host, name, mode)?;
        let stream = start_tls_with_config(config, name, self.stream.into_inner()).await?;
        Ok(Self { stream: BufReader::new(stream), ..self })
    }

    pub fn is_idle(&mut self) -> bool {
        self.stream.fill_buf().now_or_never().is_none()
    }

    /// Starts an exchange.
    pub async fn command(&mut self, payload: &[u8]) -> Result<(), Error> {
        self.sequence = 0;
        self.write(payload).await
    }

    pub async fn write(&mut self, payload: &[u8]) -> Result<(), Error> {
        if payload.len() >= FRAME_BYTES_MAX {
            return Err(Error::TooLarge);
        }

        let header = payload.len() as u32 | u32::from(self.sequence) << 24;
        self.sequence = self.sequence.wrapping_add(1);
        self.stream.write_all(&[&header.to_le_bytes(), payload].concat()).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads a packet, which is charged while it arrives. An error packet becomes [`Error::Server`].
    pub async fn read(&mut self) -> Result<Vec<u8>, Error> {
        let mut packet = Vec::new();
        let mut charge = Charge::new(&self.host);
        loop {
            let header = self.stream.read_u32_le().await?;
            self.sequence = ((header >> 24) as u8).wrapping_add(1);
            let length = header as usize & FRAME_BYTES_MAX;
            charge.grow(length)?;

            let start = packet.len();
            packet.resize(start + length, 0);
            self.stream.read_exact(&mut packet[start..]).await?;
            if length < FRAME_BYTES_MAX {
                break;
            }
        }

        match packet[..] {
            // The five bytes are the SQLSTATE.
            [ERR, low, high, b'#', _, _, _, _, _, ref text @ ..] | [ERR, low, high, ref text @ ..] => {
                let message = String::from_utf8_lossy(&text[..text.len().min(MESSAGE_BYTES_MAX)]).into_owned();
                Err(Error::Server { code: u16::from_le_bytes([low, high]), message })
            }
            _ => Ok(packet),
        }
    }
}

pub(super) fn serialize(packet: &impl MySerialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    packet.serialize(&mut bytes);
    bytes
}

pub(super) fn parse<'a, P: MyDeserialize<'a>>(packet: &'a [u8], context: P::Ctx) -> Result<P, Error> {
    untrusted(|| ParseBuf(packet).parse(context))?.map_err(|_| Error::Protocol)
}

/// Runs `mysql_common` on a server's data. It panics on some that no real server sends, and the guest chooses the server.
pub(super) fn untrusted<R>(work: impl FnOnce() -> R) -> Result<R, Error> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).map_err(|_| Error::Protocol)
}
