//! The JavaScript and Python adapters behave the same through `coracle:http/buffered-handler` and through `wasi:http`.

use std::{fs, net::SocketAddr, process::Command};

use super::{
    Process, cli, expect_exit,
    notes_api::{curl, wait_until},
    projects::{build_and_deploy, copy},
};
use crate::cluster::{Cluster, root};

/// The export that gets a request.
#[derive(Debug, Clone, Copy)]
enum Export {
    Buffered,
    WasiHttp,
}

/// A deployed app of `fixtures/http`.
struct App {
    cluster: Cluster,
    address: SocketAddr,
}

#[test]
fn javascript_app_responds_through_both_exports() {
    App::deploy("javascript").exercise();
}

#[test]
fn wsgi_app_responds_through_both_exports() {
    App::deploy("wsgi").exercise();
}

#[test]
fn asgi_app_responds_through_both_exports() {
    let app = App::deploy("asgi");

    assert_eq!(app.body(Export::Buffered, "/export"), "BufferedHandler.handle");
    assert_eq!(app.body(Export::WasiHttp, "/export"), "IncomingHandler.handle");
    app.exercise();
}

impl App {
    fn deploy(fixture: &str) -> Self {
        let project = tempfile::tempdir().expect("create directory");
        copy(&root().join("tests/e2e/developer_loop/fixtures/http").join(fixture), project.path());
        if project.path().join("app.py").exists() {
            // With the same requirements, the app shares the engine of the notes app.
            let requirements = root().join("wasm-examples/testing/notes-python/requirements.txt");
            fs::copy(requirements, project.path().join("requirements.txt")).expect("copy the requirements");
        }

        let cluster = Cluster::up();
        let address = build_and_deploy(&cluster, project.path());
        Self { cluster, address }
    }

    /// The steps share one cluster. An instance alternates between both exports, and between streams and whole responses.
    fn exercise(&self) {
        for export in [Export::Buffered, Export::WasiHttp, Export::Buffered] {
            self.headers_and_body_are_passed_on(export);
            self.bodies_of_any_size_arrive(export);
            self.failure_before_the_response_is_a_500(export);
            self.failed_stream_is_incomplete(export);
        }
        self.head_request_gets_only_the_length();
        self.long_request_body_arrives();

        for export in [Export::Buffered, Export::WasiHttp] {
            self.stream_ends_when_its_client_disconnects(export);
            // The app continues for an hour after this response.
            assert_eq!(self.body(export, "/background"), "started");
        }
    }

    fn headers_and_body_are_passed_on(&self, export: Export) {
        let (response, _) =
            expect_exit(0, self.post(export, "/echo?a=1").args(["--include", "--header", "X-Name: größer"]));

        assert!(response.starts_with("HTTP/1.1 201 "), "{export:?}: {response}");
        assert!(response.contains("set-cookie: a=1\r\nset-cookie: b=2\r\n"), "{export:?}: {response}");
        assert!(!response.contains("upgrade"), "{export:?}: {response}");
        assert!(response.ends_with("\r\n\r\nPOST ?a=1 größer 🛶\n"), "{export:?}: {response}");
    }

    fn bodies_of_any_size_arrive(&self, export: Export) {
        for size in [0, 1, 65_536, 65_537, 3_000_000] {
            assert_eq!(self.body(export, &format!("/size?{size}")).len(), size, "{export:?}");
        }
        assert_eq!(self.status_and_body(export, "/empty"), "204");
    }

    fn failure_before_the_response_is_a_500(&self, export: Export) {
        for path in ["/crash", "/invalid"] {
            assert_eq!(self.status_and_body(export, path), "Internal Server Error\n500", "{export:?} {path}");
        }
    }

    fn failed_stream_is_incomplete(&self, export: Export) {
        let output = self.post(export, "/truncated").output().expect("run curl");

        assert!(!output.status.success(), "{export:?}: {output:?}");
    }

    fn head_request_gets_only_the_length(&self) {
        let (response, _) = expect_exit(0, curl(self.address, "/size?7").arg("--head"));

        assert!(response.contains("content-length: 7\r\n"), "{response}");
    }

    /// The first length exceeds one read of the server, and the second the limit of a buffered request.
    fn long_request_body_arrives(&self) {
        for length in [40_000, 100_000] {
            let body = "y".repeat(length);
            let mut command = curl(self.address, "/echo?a");
            let (response, _) = expect_exit(0, command.args(["--header", "X-Name: n", "--data-binary", &body]));

            assert!(response == format!("POST ?a n {body}"), "{} bytes for {length}", response.len());
        }
    }

    fn stream_ends_when_its_client_disconnects(&self, export: Export) {
        let mut command = self.post(export, &format!("/stream?{export:?}"));
        command.arg("--no-buffer");
        Process::spawn(command).wait_for("tick");

        let log = || expect_exit(0, &mut cli(&self.cluster, &["logs", "app"])).0;
        wait_until(log, |log| log.contains(&format!("closed ?{export:?}")));
    }

    fn body(&self, export: Export, target: &str) -> String {
        expect_exit(0, self.post(export, target).arg("--fail")).0
    }

    fn status_and_body(&self, export: Export, target: &str) -> String {
        expect_exit(0, self.post(export, target).args(["--write-out", "%{http_code}"])).0
    }

    /// curl sends a short body in the same write as the head. A chunked body is never buffered.
    fn post(&self, export: Export, target: &str) -> Command {
        let mut command = curl(self.address, target);
        command.args(["--data-binary", "🛶\n"]);
        if let Export::WasiHttp = export {
            command.args(["--header", "Transfer-Encoding: chunked"]);
        }
        command
    }
}
