//! An HTTPS server that stands in for webhooks, registries and token issuers.

use std::{
    collections::HashMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use net_utils::tls::{ClientAuth, server_config};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

/// A loopback address that is valid in an EndpointSlice.
const IP: &str = "127.100.0.1";
/// The Service name that the certificate is also valid for.
pub const SERVICE: &str = "extension";

pub struct Request {
    /// The path with the query.
    pub path: String,
    /// The headers, by lower-case name.
    pub headers: HashMap<String, String>,
    /// The JSON body, or null.
    pub body: Value,
    /// The client certificate as DER, unverified.
    pub client_certificate: Option<Vec<u8>>,
}

pub struct Response {
    pub status: u16,
    /// Additional header lines, each ending in CRLF.
    pub headers: String,
    pub body: Vec<u8>,
}

impl Response {
    pub fn ok(body: impl Into<Vec<u8>>) -> Self {
        Self { status: 200, headers: String::new(), body: body.into() }
    }

    pub fn json(body: &Value) -> Self {
        Self::ok(body.to_string())
    }

    pub fn error(status: u16) -> Self {
        Self { status, ..Self::ok("") }
    }
}

/// Serves with a self-signed `CA:TRUE` certificate, as `openssl req -x509` creates it, until the process exits.
pub struct HttpsServer {
    pub address: SocketAddr,
    /// The certificate as PEM.
    pub certificate: String,
}

impl HttpsServer {
    pub fn start(handler: impl Fn(&Request) -> Response + Send + Sync + 'static) -> Self {
        let key = KeyPair::generate().expect("generate key");
        let mut params =
            CertificateParams::new([IP.to_owned(), format!("{SERVICE}.default.svc")]).expect("valid names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("sign certificate").pem();
        let tls = server_config(&certificate, &key.serialize_pem(), &certificate, ClientAuth::Optional, &[]);

        let listener = TcpListener::bind((IP, 0)).expect("bind listener");
        let (address, tls) = (listener.local_addr().expect("get address"), tls.expect("valid certificate"));
        let handler = Arc::new(handler);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (tls, handler) = (tls.clone(), handler.clone());
                // Clients may reject the certificate or disconnect, so errors are ignored.
                thread::spawn(move || drop(serve(stream, tls, &*handler)));
            }
        });
        Self { address, certificate }
    }

    pub fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    /// Returns the certificate as the value of a `caBundle`.
    pub fn ca_bundle(&self) -> String {
        STANDARD.encode(&self.certificate)
    }
}

fn serve(stream: TcpStream, tls: Arc<ServerConfig>, handler: &dyn Fn(&Request) -> Response) -> io::Result<()> {
    let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(tls).map_err(io::Error::other)?, stream));
    let mut lines = stream.by_ref().lines();
    let path = lines.next().transpose()?.unwrap_or_default().split(' ').nth(1).unwrap_or_default().to_owned();
    let mut headers = HashMap::new();
    while let Some((name, value)) = lines.next().transpose()?.as_deref().and_then(|line| line.split_once(": ")) {
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }

    let mut body = vec![0; headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    stream.read_exact(&mut body)?;
    let mut stream = stream.into_inner();
    let client_certificate = stream.conn.peer_certificates().map(|chain| chain[0].to_vec());
    let request =
        Request { path, headers, body: serde_json::from_slice(&body).unwrap_or_default(), client_certificate };

    let Response { status, headers, body } = handler(&request);
    let head = format!("HTTP/1.1 {status} X\r\n{headers}content-type: application/json\r\nconnection: close\r\n");
    stream.write_all(&[format!("{head}content-length: {}\r\n\r\n", body.len()).as_bytes(), &body].concat())?;
    stream.conn.send_close_notify();
    stream.flush()
}
