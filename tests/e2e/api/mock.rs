//! Loopback servers that stand in for a Pod or an admission webhook.

use std::{
    io::{self, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use serde_json::{Value, json};

use super::client::Message;
use crate::auth::https::{HttpsServer, Request, Response};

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
    let server = HttpsServer::start(move |Request { body, .. }| {
        let mut response = review(&body["request"]);
        response["uid"] = body["request"]["uid"].clone();
        Response::json(&json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}))
    });
    json!({"url": format!("{}/", server.url()), "caBundle": server.ca_bundle()})
}
