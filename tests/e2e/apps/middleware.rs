//! Spin's HTTP middleware.

use std::process::Command;

use super::spin_project;
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{deploy, expect_exit, run},
    process::try_run,
};

fn middleware(keys: &str) -> String {
    format!("{{ path = '{}'{keys} }}", guest("probe-middleware.wasm").display())
}

fn route(path: &str, pipeline: &[String]) -> String {
    format!(
        "[[trigger.http]]\nroute = '{path}'\ncomponent = 'app'\ndependencies.middleware = [{}]\n",
        pipeline.join(", ")
    )
}

#[test]
fn middleware_wraps_only_its_route_in_order_and_with_its_own_permissions() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let pipeline = [middleware(", inherit_configuration = ['environment']"), middleware("")];
    let component = format!("source = '{}'\nenvironment.STAGE = 'outer'", guest("probe-live.wasm").display());
    let manifest = format!("{}{}[component.app]\n{component}", route("/guarded", &pipeline), route("/...", &[]));
    let address = deploy(&cluster, &spin_project(dir.path(), &manifest), &[]);

    let head = |path: &str| {
        let head = try_run(Command::new("curl").args(["-sI", "--noproxy", "*", &format!("http://{address}{path}")]));
        let head = head.expect("a response");
        let lines = head.lines().filter(|line| line.starts_with("HTTP") || line.starts_with("x-stage"));
        lines.collect::<Vec<_>>().join(", ")
    };
    assert_eq!(head("/guarded"), "HTTP/1.1 200 OK, x-stage: unknown, x-stage: outer");
    assert_eq!(head("/guarded?deny"), "HTTP/1.1 403 Forbidden");
    assert_eq!(head("/open?deny"), "HTTP/1.1 200 OK");
}

#[test]
fn middleware_around_a_component_of_wasi_0_2_is_rejected() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let manifest =
        format!("{}[component.app]\nsource = '{}'", route("/", &[middleware("")]), guest("hello-http.wasm").display());

    let (_, error) = expect_exit(1, &mut run(&cluster, &spin_project(dir.path(), &manifest), &["--detach"]));

    assert!(error.contains("middleware needs a component that exports wasi:http/handler"), "{error}");
}
