use std::io::Write;

use test_support::{S3Server, s3_server};

use super::*;

fn config(url: &str, variables: &[(&str, String)]) -> Result<Config, ConfigError> {
    let lookup = |name: &str| variables.iter().rfind(|(key, _)| *key == name).map(|(_, value)| value.clone());
    Config::new(url.parse()?, lookup)
}

fn connect(url: &str, variables: &[(&str, String)], ca_pem: &str) -> Client {
    let config = config(url, variables).unwrap();
    let transport = HostTransport::new(&config, ca_pem.as_bytes()).unwrap();
    Client::new(config, transport)
}

fn client(server: &S3Server) -> Client {
    connect("s3://bucket/a prefix", &server.variables(), &server.ca_pem)
}

async fn get(client: &Client, name: &str) -> Vec<u8> {
    client.read(&client.head(name).await.unwrap().unwrap(), 0, usize::MAX).await.unwrap().into()
}

#[test]
fn variables_select_the_endpoint() {
    let endpoint = |url, name, value: &str| {
        let variables =
            [("AWS_ACCESS_KEY_ID", "k".into()), ("AWS_SECRET_ACCESS_KEY", "s".into()), (name, value.into())];
        config(url, &variables).map_or_else(|error| error.to_string(), |config| config.bucket.base_url().to_string())
    };

    assert_eq!(endpoint("s3://b/p", "AWS_REGION", "eu-west-1\n"), "https://b.s3.eu-west-1.amazonaws.com/");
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
    let content = b"0123456".repeat(800_000);
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&content).unwrap();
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

mod fuzz {
    use super::*;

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
