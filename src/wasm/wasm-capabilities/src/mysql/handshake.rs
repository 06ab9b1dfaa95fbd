//! The connection phase: capabilities, TLS and authentication.

use std::sync::Arc;

use mysql_common::{
    auth::plugins::{AuthProc, ChallengeResponsePlugin, Context},
    constants::{CapabilityFlags, UTF8MB4_GENERAL_CI},
    packets::{AuthPlugin, AuthSwitchRequest, HandshakePacket, HandshakeResponse, SslRequest},
};

use super::{
    Error,
    channel::{Channel, EOF, OK, parse, serialize, untrusted},
    options::{Options, SslMode},
};
use crate::{Host, database::open_stream};

const CAPABILITIES: CapabilityFlags = CapabilityFlags::CLIENT_PROTOCOL_41
    .union(CapabilityFlags::CLIENT_LONG_PASSWORD)
    .union(CapabilityFlags::CLIENT_SECURE_CONNECTION)
    .union(CapabilityFlags::CLIENT_PLUGIN_AUTH)
    .union(CapabilityFlags::CLIENT_TRANSACTIONS)
    .union(CapabilityFlags::CLIENT_MULTI_RESULTS)
    .union(CapabilityFlags::CLIENT_PS_MULTI_RESULTS);
const PACKET_BYTES_MAX: u32 = 1 << 30;
/// The first version with utf8mb4, which makes the response select that.
const SERVER_VERSION: (u16, u16, u16) = (5, 5, 3);
const MORE_DATA: u8 = 0x01;
const SCRAMBLE_BYTES: usize = 20;
/// Enough for a 4096-bit RSA key. A larger one would let the server occupy a thread.
const CHALLENGE_BYTES_MAX: usize = 1024;

struct Credentials<'a> {
    password: &'a str,
    tls: bool,
    scramble: Vec<u8>,
}

struct Authentication<'a> {
    plugin: AuthProc,
    credentials: Credentials<'a>,
}

pub(super) async fn connect(host: &Arc<dyn Host>, options: &Options) -> Result<Channel, Error> {
    let url = &options.url;
    let mut channel = Channel::new(host.clone(), open_stream(&**host, &url.host, url.port, false).await?);
    let greeting = channel.read().await?;
    let greeting: HandshakePacket<'_> = parse(&greeting, ())?;

    let database = Some(url.path.as_bytes()).filter(|name| !name.is_empty());
    let mut capabilities = CAPABILITIES;
    capabilities.set(CapabilityFlags::CLIENT_CONNECT_WITH_DB, database.is_some());
    capabilities.set(CapabilityFlags::CLIENT_FOUND_ROWS, options.client_found_rows);

    let tls = options.ssl_mode != SslMode::Disabled;
    if tls && !greeting.capabilities().contains(CapabilityFlags::CLIENT_SSL) {
        return Err(Error::NoTls);
    }
    capabilities.set(CapabilityFlags::CLIENT_SSL, tls);
    if tls {
        channel.write(&serialize(&SslRequest::new(capabilities, PACKET_BYTES_MAX, UTF8MB4_GENERAL_CI as u8))).await?;
        channel = channel.start_tls(&url.host, options.ssl_mode).await?;
    }

    let plugin = greeting.auth_plugin().unwrap_or(AuthPlugin::MysqlNativePassword);
    let (mut authentication, proof) = Authentication::start(&url.password, tls, &plugin, &greeting.nonce())?;
    let user = Some(url.username.as_bytes());
    let response = HandshakeResponse::new(
        proof,
        SERVER_VERSION,
        user,
        database,
        Some(plugin),
        capabilities,
        None,
        PACKET_BYTES_MAX,
    );
    channel.write(&serialize(&response)).await?;

    loop {
        let packet = channel.read().await?;
        let reply = match packet[..] {
            [OK, ..] => return Ok(channel),
            [MORE_DATA, ref challenge @ ..] => authentication.respond(challenge)?,
            // The account uses another plugin than the server's default.
            [EOF, ..] => {
                let switch: AuthSwitchRequest<'_> = parse(&packet, ())?;
                let (switched, proof) =
                    Authentication::start(&url.password, tls, &switch.auth_plugin(), switch.plugin_data())?;
                authentication = switched;
                proof
            }
            _ => return Err(Error::Protocol),
        };
        if let Some(reply) = reply {
            channel.write(&reply).await?;
        }
    }
}

impl<'a> Authentication<'a> {
    /// Also returns the first response.
    fn start(
        password: &'a str,
        tls: bool,
        plugin: &AuthPlugin<'_>,
        nonce: &[u8],
    ) -> Result<(Self, Option<Vec<u8>>), Error> {
        let is_safe = match plugin {
            AuthPlugin::MysqlNativePassword | AuthPlugin::CachingSha2Password | AuthPlugin::Sha256Password => true,
            AuthPlugin::MysqlClearPassword => tls,
            _ => false,
        };
        let unsupported =
            || Error::Authentication(format!("the plugin {} is not supported", plugin.as_bytes().escape_ascii()));
        let plugin = plugin.init().ok().filter(|_| is_safe).ok_or_else(unsupported)?;

        let scramble = &nonce[..nonce.len().min(SCRAMBLE_BYTES)];
        let mut authentication =
            Self { plugin, credentials: Credentials { password, tls, scramble: scramble.to_vec() } };
        let proof = authentication.respond(scramble)?;
        Ok((authentication, proof))
    }

    fn respond(&mut self, challenge: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if challenge.len() > CHALLENGE_BYTES_MAX {
            return Err(Error::Protocol);
        }
        let response = untrusted(|| self.plugin.run(&self.credentials, challenge))?;
        Ok(response.map_err(|error| Error::Authentication(error.to_string()))?.data().map(<[u8]>::to_vec))
    }
}

impl Context for &Credentials<'_> {
    fn pass(&self) -> &[u8] {
        self.password.as_bytes()
    }

    fn is_ipc_transport(&self) -> bool {
        false
    }

    fn is_tls_transport(&self) -> bool {
        self.tls
    }

    fn scramble(&self) -> &[u8] {
        &self.scramble
    }

    fn server_key_pem(&self) -> Option<&[u8]> {
        None
    }
}
