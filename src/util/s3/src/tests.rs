use std::{
    fs::File,
    future::poll_fn,
    io::{self, Write},
    sync::{Arc, Mutex},
    task::Poll,
};

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response};
use test_support::{S3Server, s3_server};

use super::*;

fn config(url: &str, variables: &[(&str, String)]) -> Result<Config, ConfigError> {
    let lookup = |name: &str| variables.iter().rfind(|(key, _)| *key == name).map(|(_, value)| value.clone());
    Config::new(url.parse()?, lookup)
}

fn connect(url: &str, variables: &[(&str, String)], ca_pem: &str) -> Client {
    let config = config(url, variables).unwrap();
    let transport = HostTransport::new(ca_pem.as_bytes()).unwrap();
    Client::new(config, transport)
}

fn client(server: &S3Server) -> Client {
    connect("s3://bucket/a prefix", &server.variables(), &server.ca_pem)
}

async fn get(client: &Client, name: &str) -> Vec<u8> {
    client.read(&client.head(name).await.unwrap().unwrap(), 0, usize::MAX).await.unwrap().into()
}

fn file_of_two_parts() -> (File, Vec<u8>) {
    let content = b"0123456".repeat(800_000);
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&content).unwrap();
    (file, content)
}

#[test]
fn variables_select_the_endpoint() {
    let endpoint = |url, name, value: &str| {
        let variables =
            [("AWS_ACCESS_KEY_ID", "k".into()), ("AWS_SECRET_ACCESS_KEY", "s".into()), (name, value.into())];
        config(url, &variables).map_or_else(|error| error.to_string(), |config| config.bucket.base_url().to_string())
    };

    assert_eq!(endpoint("s3://b/p", "AWS_REGION", "eu-west-1\n"), "https://b.s3.eu-west-1.amazonaws.com/");
    assert_eq!(endpoint("s3://b", "AWS_REGION", "cn-north-1"), "https://b.s3.cn-north-1.amazonaws.com.cn/");
    assert_eq!(endpoint("s3://b", "AWS_REGION", "eusc-de-east-1"), "https://b.s3.eusc-de-east-1.amazonaws.eu/");
    assert_eq!(endpoint("s3://b.c", "AWS_REGION", ""), "https://s3.us-east-1.amazonaws.com/b.c/");
    assert_eq!(endpoint("s3://b/", "AWS_ENDPOINT_URL", "http://minio:9000"), "http://minio:9000/b/");
    assert_eq!(endpoint("s3://b", "AWS_ENDPOINT_URL", "minio:9000"), ConfigError::Endpoint.to_string());
    assert_eq!(endpoint("s3://b", "AWS_REGION", "a/b"), ConfigError::Region.to_string());
    assert_eq!(endpoint("s3://b", "AWS_ACCESS_KEY_ID", ""), "AWS_ACCESS_KEY_ID is not set");
}

#[test]
fn malformed_locations_are_rejected() {
    for url in ["", "b/p", "s3://", "s3:///p", "s3://key:secret@b", "s3://b/../c", "s3://b//c", "s3://b/p?region=x"] {
        assert!(url.parse::<Location>().is_err(), "{url}");
    }
}

#[tokio::test]
async fn names_survive_signing_copying_and_listing() {
    let server = s3_server!();
    let client = client(&server);
    let names = ["%2e%2e/x", "<&>\"'", "a b+c", "dir/?#=;", "\u{e9}\u{1f6f6}"];
    for name in names {
        client.put(name, name.into()).await.unwrap();
        client.copy(name, "copy").await.unwrap();
        assert_eq!(get(&client, "copy").await, name.as_bytes());
    }
    client.delete("copy").await.unwrap();

    let listed = client.list("", None).await.unwrap().objects;
    assert_eq!(listed.iter().map(|object| &object.name).collect::<Vec<_>>(), names);
    for name in ["", "..", "../other", "a/./b", "/a", "..\\other"] {
        assert!(matches!(client.put(name, "x".into()).await, Err(Error::InvalidName(_))), "{name}");
    }
}

#[tokio::test]
async fn read_of_a_replaced_object_fails() {
    let server = s3_server!();
    let client = client(&server);
    client.put("object", "0123".into()).await.unwrap();
    let object = client.list("", None).await.unwrap().objects.remove(0);
    assert_eq!(client.read(&object, 1, 2).await.unwrap(), "12");

    client.put("object", "abcd".into()).await.unwrap();
    let error = client.read(&object, 3, 1).await.unwrap_err().to_string();
    assert!(error.contains("replaced"), "{error}");
}

#[tokio::test]
async fn interrupted_upload_keeps_the_old_object_and_resumes() {
    let mut server = s3_server!();
    let client = client(&server);
    let (file, content) = file_of_two_parts();
    client.put("object", "old".into()).await.unwrap();

    let mut upload = client.start_upload("object", content.len() as u64).await.unwrap();
    assert!(!client.advance_upload(&mut upload, &file).await.unwrap());
    server.stop();
    let error = client.advance_upload(&mut upload, &file).await.unwrap_err();
    assert!(error.is_transient() && !error.to_string().contains("X-Amz"), "{error}");

    server.restart();
    assert_eq!(get(&client, "object").await, b"old");
    assert!(!client.advance_upload(&mut upload, &file).await.unwrap());
    assert!(client.advance_upload(&mut upload, &file).await.unwrap());
    assert!(get(&client, "object").await == content);
}

#[tokio::test]
async fn errors_name_the_wrong_setting() {
    let server = s3_server!();
    let wrong_secret = [&server.variables()[..], &[("AWS_SECRET_ACCESS_KEY", "hunter2".into())]].concat();

    for (client, expected) in [
        (connect("s3://bucket", &wrong_secret, &server.ca_pem), "403 Forbidden: SignatureDoesNotMatch"),
        (connect("s3://absent", &server.variables(), &server.ca_pem), "NoSuchBucket"),
        (connect("s3://bucket", &server.variables(), ""), "invalid peer certificate"),
    ] {
        let error = client.list("", None).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

/// Stands between a client and the server, to imitate other services.
struct Proxy {
    server: HostTransport,
    state: Arc<Mutex<ProxyState>>,
}

#[derive(Default)]
struct ProxyState {
    /// The kinds of the requests so far.
    requests: Vec<String>,
    /// The next request of each kind gets this status and body.
    faults: Vec<(&'static str, u16, String)>,
    /// Replaces the declaration of the XML namespace.
    namespace: Option<&'static str>,
}

#[async_trait]
impl Transport for Proxy {
    async fn fetch(&self, request: Request<Bytes>, limit: usize) -> io::Result<Response<Bytes>> {
        let query = request.uri().query().unwrap();
        let kind = match (request.method().as_str(), query.split_once("partNumber=")) {
            (_, Some((_, number))) => format!("part{}", &number[..1]),
            ("POST", _) if query.contains("uploadId") => "complete".to_owned(),
            ("DELETE", _) if query.contains("uploadId") => "abort".to_owned(),
            ("POST", _) => "create".to_owned(),
            (method, _) => method.to_lowercase(),
        };

        let namespace = {
            let mut state = self.state.lock().unwrap();
            state.requests.push(kind.clone());
            if let Some(index) = state.faults.iter().position(|fault| fault.0 == kind) {
                let (_, status, body) = state.faults.remove(index);
                return Ok(Response::builder().status(status).body(body.into()).unwrap());
            }
            state.namespace
        };

        let aws = r#"xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#;
        Ok(self.server.fetch(request, limit).await?.map(|body| match namespace {
            Some(namespace) => String::from_utf8_lossy(&body).replace(aws, namespace).into(),
            None => body,
        }))
    }
}

fn proxied(server: &S3Server, state: ProxyState) -> (Client, Arc<Mutex<ProxyState>>) {
    let config = config("s3://bucket", &server.variables()).unwrap();
    let server = HostTransport::new(server.ca_pem.as_bytes()).unwrap();
    let state = Arc::new(Mutex::new(state));
    (Client::new(config, Proxy { server, state: state.clone() }), state)
}

fn fault(kind: &'static str, status: u16, code: &str) -> (&'static str, u16, String) {
    (kind, status, format!("<?xml version='1.0'?>\n<Error><Code>{code}</Code></Error>"))
}

#[tokio::test]
async fn responses_may_have_any_xml_namespace() {
    let server = s3_server!();
    let (file, _) = file_of_two_parts();
    for namespace in ["xmlns='http://doc.s3.amazonaws.com/2006-03-01'", ""] {
        let (client, _) = proxied(&server, ProxyState { namespace: Some(namespace), ..Default::default() });
        client.put_file("object", &file).await.unwrap();
        assert_eq!(client.list("", None).await.unwrap().objects[0].name, "object");
    }
}

#[tokio::test]
async fn upload_repeats_only_the_requests_that_failed() {
    let server = s3_server!();
    let (file, content) = file_of_two_parts();
    let faults = vec![
        fault("create", 503, "SlowDown"),
        fault("part2", 400, "RequestTimeout"),
        fault("part2", 400, "BadDigest"),
        fault("complete", 200, "InternalError"),
        ("complete", 200, "  ".to_owned()),
    ];
    let (client, proxy) = proxied(&server, ProxyState { faults, ..Default::default() });

    client.put_file("object", &file).await.unwrap();
    let requests = proxy.lock().unwrap().requests.join(" ");
    assert_eq!(requests, "create create part1 part2 part2 part2 complete complete complete");
    assert!(get(&client, "object").await == content);
}

#[tokio::test]
async fn failed_upload_is_aborted_before_it_returns() {
    let server = s3_server!();
    let faults = vec![fault("complete", 200, "InvalidPart")];
    let (client, proxy) = proxied(&server, ProxyState { faults, ..Default::default() });

    let error = client.put_file("object", &file_of_two_parts().0).await.unwrap_err();
    assert!(error.to_string().contains("InvalidPart"), "{error}");
    assert_eq!(proxy.lock().unwrap().requests.join(" "), "create part1 part2 complete abort");
}

#[tokio::test]
async fn cancelled_upload_is_aborted() {
    let server = s3_server!();
    let (file, _) = file_of_two_parts();
    let (client, proxy) = proxied(&server, ProxyState::default());

    let mut upload = Box::pin(client.put_file("object", &file));
    poll_fn(|context| {
        assert!(upload.as_mut().poll(context).is_pending());
        if proxy.lock().unwrap().requests.len() > 1 { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    drop(upload);

    client.wait_for_aborts().await;
    assert_eq!(proxy.lock().unwrap().requests.last().unwrap(), "abort");
}

#[tokio::test]
async fn delete_ignores_a_missing_object_but_not_a_missing_bucket() {
    let server = s3_server!();
    let faults = vec![fault("delete", 404, "NoSuchKey"), fault("delete", 404, "NoSuchBucket")];
    let (client, _) = proxied(&server, ProxyState { faults, ..Default::default() });

    client.delete("object").await.unwrap();
    assert!(client.delete("object").await.is_err());
}

mod fuzz {
    use super::*;

    #[test]
    fn s3_listing() {
        let seed =
            "<?xml version='1.0'?><ListBucketResult xmlns='a'><Contents><Key>k</Key></Contents></ListBucketResult>";
        fuzzer::Fuzzer::new("s3_listing", [seed]).run(|input| {
            let xml = xml::in_aws_namespace(input, "ListBucketResult").ok_or("no listing".to_owned())?;
            rusty_s3::actions::ListObjectsV2::parse_response(&xml).map(drop).map_err(|error| error.to_string())
        });
    }

    #[test]
    fn s3_location() {
        fuzzer::Fuzzer::new("s3_location", ["s3://bucket/site/a.snapshot", "s3://b.c/"]).run(|input| {
            let location = String::from_utf8_lossy(input).parse::<Location>().map_err(|error| error.to_string())?;
            assert_eq!(location.to_string().parse::<Location>().unwrap(), location);
            if let Some((parent, name)) = location.split_last() {
                assert_eq!(format!("{parent}{name}/"), location.to_string());
            }
            Ok(())
        });
    }
}
