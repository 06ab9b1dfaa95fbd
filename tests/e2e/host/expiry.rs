//! A cluster that was powered off for longer than its certificates and tokens are valid.

use std::{fs, path::Path};

use serde_json::json;

use super::{stdout_or_stderr, wait_for_output};
use crate::{
    admin::kubectl_path,
    network::lab::{Kind, Lab, PodSpec, Protocol},
};

/// libfaketime leaves files in `/dev/shm`, so that is private.
const IN_400_DAYS: &str = "mount -t tmpfs none /dev/shm
    export FAKETIME=+400d FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
    LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1); export LD_PRELOAD";
/// kubectl is statically linked and stays in the present, where the new certificates are not valid yet.
const INSECURE: &str = "--insecure-skip-tls-verify";
const READ_TOKEN: [&str; 6] =
    [INSECURE, "exec", "on-agent", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token"];

/// Reads a Node with the given credentials, and returns the error.
fn rejection(lab: &Lab, kubeconfig: &Path, arguments: &[&str]) -> String {
    let mut command = lab.node(0).command(kubectl_path());
    command.env("HOME", lab.dir()).arg("--kubeconfig").arg(kubeconfig).args(arguments);
    let output = command.args([INSECURE, "get", "--raw", "/api/v1/nodes/n2"]).output().expect("run kubectl");
    stdout_or_stderr(&output).expect_err("the credentials have expired")
}

#[test]
fn cluster_recovers_after_400_days_powered_off() {
    let Some(mut lab) = Lab::up(2, &[]) else { return };
    let specs = [PodSpec::new("on-server", Kind::Wasm, 0), PodSpec::new("on-agent", Kind::Linux, 1)];
    lab.start_pods(&specs);
    let old_token = lab.poll(|| stdout_or_stderr(&lab.try_kubectl_with(&READ_TOKEN, "")));
    let old_admin = lab.dir().join("old.kubeconfig");
    let old_node = lab.dir().join("old.pem");
    fs::copy(lab.data(0).join("admin.kubeconfig"), &old_admin).expect("copy kubeconfig");
    fs::copy(lab.data(1).join("agent/identity/kubelet-client.pem"), &old_node).expect("copy certificate");

    lab.power_off(1);
    lab.power_off(0);
    lab.setup_script = Some(IN_400_DAYS.to_owned());
    lab.start_node(1);
    lab.start_node(0);

    // This verifies the server's certificate and the admin kubeconfig with the cluster's clock.
    assert!(lab.coracle(0, &["member", "list"]).contains("leader"));

    // The agent has new client and serving certificates, and its Pod a new token.
    let review = |token: &str| {
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
        let create = [INSECURE, "create", "--validate=false", "-f", "-", "-o", "jsonpath={.status.user.username}"];
        stdout_or_stderr(&lab.try_kubectl_with(&create, &review.to_string()))
    };
    lab.poll(|| match review(&stdout_or_stderr(&lab.try_kubectl_with(&READ_TOKEN, ""))?)? {
        user if user == "system:serviceaccount:default:default" => Ok(()),
        user => Err(format!("the Pod's token authenticates as {user:?}")),
    });

    let new = PodSpec::new("new", Kind::Wasm, 1);
    let created =
        lab.try_kubectl_with(&[INSECURE, "create", "--validate=false", "-f", "-"], &lab.pod_manifest(&new).to_string());
    stdout_or_stderr(&created).expect("create Pod");
    let ready = "jsonpath={.items[*].status.containerStatuses[*].ready}";
    wait_for_output(&lab, &[INSECURE, "get", "pods", "-o", ready], "true true true");
    let ip = lab.kubectl(&[INSECURE, "get", "pod/on-server", "-o", "jsonpath={.status.podIP}"]);
    lab.reach(lab.node(1), Protocol::Tcp, format!("{ip}:8080").parse().expect("valid address"));

    // Of the expired credentials, only the node's certificate still authenticates, and it may only renew itself.
    assert_eq!(review(&old_token).as_deref(), Ok(""));
    let error = rejection(&lab, &old_admin, &[]);
    assert!(error.contains("You must be logged in"), "{error}");
    let pem = old_node.to_str().expect("valid string");
    let server = format!("--server=https://{}:6443", lab.node(0).ipv4);
    let error = rejection(&lab, Path::new("/dev/null"), &[&server, "--client-certificate", pem, "--client-key", pem]);
    assert!(error.contains("Forbidden") && error.contains("system:node:n2"), "{error}");
}
