//! The host's proxy variables.

use test_support::FakeRegistry;

use crate::cluster::coracle;

#[test]
fn no_proxy_entry_with_a_port_excludes_only_that_port() {
    let server = FakeRegistry::start();
    let proxy = FakeRegistry::start();
    // This reaches the server, but is no loopback address, which would never be proxied.
    let endpoint = server.host().replace("127.0.0.1", "0.0.0.0");

    for (no_proxy, receiver, bypassed) in [("0.0.0.0:1", &proxy, &server), (&endpoint, &server, &proxy)] {
        let mut command = coracle();
        command.args(["snapshot", "list", "s3://bucket"]);
        command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "secret");
        command.env("AWS_ENDPOINT_URL_S3", format!("http://{endpoint}"));
        command.env("HTTP_PROXY", format!("http://{}", proxy.host())).env("NO_PROXY", no_proxy);
        let output = command.output().expect("run coracle");

        assert!(!receiver.take_requests().is_empty(), "NO_PROXY={no_proxy}: {output:?}");
        assert!(bypassed.take_requests().is_empty(), "NO_PROXY={no_proxy}: {output:?}");
    }
}
