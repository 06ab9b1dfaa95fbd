//! Test fixture: a client with the certificate of a site.

use std::sync::Arc;

use api_client::pool::{self, ClientCertificate};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use net_utils::tls::TrustBundle;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::Hub;
use crate::cluster::Cluster;

pub const SITE_ALPN: &[u8] = b"coracle-site/1";

/// Returns the credentials on a site's disk.
pub fn identity(site: &Cluster) -> Value {
    let secret = site.get(&["secret/coracle-site", "--namespace=kube-system"]);
    serde_json::from_slice(&STANDARD.decode(secret["data"]["identity.json"].as_str().unwrap()).unwrap()).unwrap()
}

/// One connection to the hub.
pub struct Thief {
    sender: http2::SendRequest<String>,
    /// A session lasts as long as its response.
    responses: Vec<Response<Incoming>>,
    runtime: Runtime,
}

impl Thief {
    pub fn connect(hub: &Hub, identity: &Value, alpn: &[u8]) -> Self {
        let pem = identity["certificates"][0]["pem"].as_str().unwrap();
        let certificate = Arc::new(ClientCertificate::default());
        certificate.set(pem, pem).unwrap();
        let mut tls = pool::tls(TrustBundle::from_pem(identity["cas"].as_str().unwrap()).unwrap(), certificate);
        Arc::make_mut(&mut tls).alpn_protocols = vec![alpn.to_vec()];

        let runtime = Runtime::new().unwrap();
        let sender = runtime.block_on(async {
            let stream = pool::connect_tls(&hub.cluster.url().parse().unwrap(), tls).await.unwrap();
            let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
            tokio::spawn(connection);
            sender
        });
        Self { sender, responses: Vec::new(), runtime }
    }

    /// Returns the status code.
    pub fn send(&mut self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> u16 {
        let mut request = Request::builder().method(method).uri(format!("https://hub{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.runtime.block_on(self.sender.send_request(request.body(body.to_owned()).unwrap())).unwrap();
        let code = response.status().as_u16();
        self.responses.push(response);
        code
    }

    /// Requests a session as the site `name`, and returns the status code.
    pub fn open_session(&mut self, name: &str) -> u16 {
        self.send("GET", &format!("/session/{name}"), &[("coracle-site-instance", "thief")], "")
    }

    /// Reads the last response up to its end, or until it has `end`.
    pub fn read(&mut self, end: Option<&str>) -> String {
        let body = self.responses.last_mut().expect("a response").body_mut();
        let mut text = String::new();
        while !end.is_some_and(|end| text.contains(end))
            && let Some(frame) = self.runtime.block_on(body.frame())
        {
            text += str::from_utf8(&frame.unwrap().into_data().unwrap_or_default()).unwrap();
        }
        text
    }
}
