//! The `proxy` subresource.

use serde_json::json;

use super::{client::Client, mock};
use crate::cluster::Cluster;

#[test]
fn proxy_splits_paths_by_position_and_rewrites_links_and_redirects() {
    let backend = mock::listen(|stream| {
        mock::serve(stream, |request| match request.head[0].split(' ').nth(1) {
            Some("/page") => {
                let html = r#"<a href="/next">a</a><img src="logo.png">"#;
                ("200 OK\r\nContent-Type: text/html; charset=utf-8".to_owned(), html.to_owned())
            }
            Some("/old") => ("302 Found\r\nLocation: /page".to_owned(), String::new()),
            _ => ("200 OK\r\nContent-Type: text/plain".to_owned(), format!("{} <a href=/a>", request.head[0])),
        })
    });

    let cluster = Cluster::server();
    cluster.kubectl(&["create", "namespace", "proxy-x"]);
    cluster.poll(|| {
        let output = cluster.try_kubectl(&["-n", "proxy-x", "run", "proxy", "--image=example.test/a:v1"]);
        output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
    });
    let status = json!({"status": {"podIP": backend.ip(), "podIPs": [{"ip": backend.ip()}]}}).to_string();
    cluster.kubectl(&["-n", "proxy-x", "patch", "pod/proxy", "--subresource=status", "-p", &status]);
    let client = Client::new(&cluster);
    let prefix = format!("/api/v1/namespaces/proxy-x/pods/proxy:{}/proxy", backend.port());

    assert_eq!(client.get(&format!("{prefix}/proxy/a%20b?c=d")).text(), "GET /proxy/a%20b?c=d HTTP/1.1 <a href=/a>");
    assert_eq!(
        client.get(&format!("{prefix}/page")).text(),
        format!(r#"<a href="{prefix}/next">a</a><img src="logo.png">"#)
    );
    assert_eq!(client.get(&format!("{prefix}/old")).headers("location"), [format!("{prefix}/page")]);

    for method in ["GET", "HEAD"] {
        let response = client.send(method, &format!("{prefix}?a=b"), &[], "");
        assert_eq!((response.code(), response.headers("location")), (301, vec![&*format!("{prefix}/?a=b")]));
    }
    for method in ["DELETE", "OPTIONS", "PATCH", "POST", "PUT"] {
        let response = client.send(method, &format!("{prefix}?a=b"), &[], "");
        assert_eq!(response.text(), format!("{method} /?a=b HTTP/1.1 <a href=/a>"));
    }
}
