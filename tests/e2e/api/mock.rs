//! Loopback servers that stand in for a Pod or an admission webhook.

use std::{
    io::{self, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivateKeyDer};
use serde_json::{Value, json};

use super::client::Message;

/// Handles each connection to a new loopback port on its own thread. Clients may disconnect at any time.
pub fn listen(handle: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let (address, handle) = (listener.local_addr().expect("a bound port"), Arc::new(handle));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let handle = handle.clone();
            thread::spawn(move || handle(stream));
        }
    });
    address
}

/// Serves one request. `respond` returns the status code and headers, and the body.
pub fn serve(stream: impl Read + Write, respond: impl FnOnce(&Message) -> (String, String)) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut request = Message::read_head(&mut stream)?;
    let length = request.headers("content-length").first().and_then(|length| length.parse().ok());
    request.body.resize(length.unwrap_or(0), 0);
    stream.read_exact(&mut request.body)?;

    let (head, body) = respond(&request);
    write!(stream.get_mut(), "HTTP/1.1 {head}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())?;
    stream.get_mut().flush()
}

/// Starts a webhook that maps the `request` of an AdmissionReview to its `response`. Returns its `clientConfig`.
pub fn webhook(review: impl Fn(&Value) -> Value + Send + Sync + 'static) -> Value {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let key = PrivateKeyDer::Pkcs8(generated.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![generated.cert.der().clone()], key));
    let config = Arc::new(config.expect("a TLS configuration"));

    let address = listen(move |stream| {
        let connection = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
        serve(StreamOwned::new(connection, stream), |message| {
            let request = &message.json()["request"];
            let mut response = review(request);
            response["uid"] = request["uid"].clone();
            let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
            ("200 OK\r\nContent-Type: application/json".to_owned(), review.to_string())
        })
    });
    json!({"url": format!("https://{address}/"), "caBundle": STANDARD.encode(generated.cert.pem())})
}
