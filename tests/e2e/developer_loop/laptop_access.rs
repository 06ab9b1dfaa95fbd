//! `coracle kubeconfig --user` and `--revoke`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::{address, cli, expect_exit, get};
use crate::{
    cluster::{Cluster, coracle, guest},
    poll::{TIMEOUT, poll},
    ports::free_node_port,
};

/// Saves the kubeconfig of `ana` for `scope` in the file `name`.
pub fn grant(cluster: &Cluster, name: &str, scope: &str) -> PathBuf {
    let arguments = ["kubeconfig", "--user", "ana", scope, "--server", &cluster.url()];
    let (kubeconfig, stderr) = expect_exit(0, &mut cli(cluster, &arguments));
    assert!(stderr.contains(" until 2"), "{stderr}");

    let path = cluster.data().join(name);
    fs::write(&path, kubeconfig).expect("write file");
    path
}

/// Returns a subcommand, given as words, that has only `kubeconfig`.
fn laptop(kubeconfig: &Path, line: &str) -> Command {
    let mut command = coracle();
    command.env("KUBECONFIG", kubeconfig).current_dir(kubeconfig.parent().expect("a file")).stdin(Stdio::null());
    command.args(line.split(' '));
    command
}

#[test]
fn user_operates_apps_in_one_namespace_only() {
    let cluster = Cluster::up();
    let ana = grant(&cluster, "ana", "--namespace=shop");
    // A later, wider grant has its own credentials.
    grant(&cluster, "admin", "--all-namespaces");
    fs::copy(guest("probe-http.wasm"), cluster.data().join("app.wasm")).expect("copy guest");
    fs::write(cluster.data().join(".env"), "TOKEN=value").expect("write file");

    let deploy = format!("deploy app.wasm --node-port {}", free_node_port());
    let app = address(&expect_exit(0, &mut laptop(&ana, &deploy)).0);
    assert!(expect_exit(0, &mut laptop(&ana, "status app")).0.contains(&format!(":{}", app.port())));

    for line in [
        deploy.as_str(),
        "status app",
        "logs app",
        "scale app 2",
        "secret set --app app --env-file .env",
        "kv set key value",
        "sql list",
        "dead-letters list app",
    ] {
        expect_exit(0, &mut laptop(&ana, line));
        let (_, stderr) = expect_exit(1, laptop(&ana, line).args(["-n", "default"]));
        assert!(stderr.contains("forbidden"), "{line}: {stderr}");
    }
    poll(TIMEOUT, || (get(app, "/env/TOKEN") == "value").then_some(()).ok_or("unset")).expect("the secret is set");

    for repository in ["app", "default/app", "docker.io/library/app"] {
        expect_exit(1, &mut laptop(&ana, &format!("image push app.wasm {repository}")));
    }
    let (_, stderr) = expect_exit(1, &mut laptop(&ana, "deploy app.wasm --name host --host-network"));
    assert!(stderr.contains("PodSecurity"), "{stderr}");
}

#[test]
fn revoked_kubeconfig_stays_invalid_after_a_new_grant() {
    let cluster = Cluster::server();
    let shop = grant(&cluster, "shop", "--namespace=shop");
    let all = grant(&cluster, "all", "--all-namespaces");
    let wait_until_rejected = |kubeconfig: &Path| {
        let list = || laptop(kubeconfig, "list").output().expect("run command").stderr;
        let is_rejected = || String::from_utf8_lossy(&list()).contains("Unauthorized");
        poll(TIMEOUT, || is_rejected().then_some(()).ok_or("it is accepted")).expect("the token is rejected");
    };
    expect_exit(0, &mut laptop(&shop, "list"));

    let renew = ["kubeconfig", "--user", "ana", "-n", "shop", "--server", &cluster.url()];
    let (_, stderr) = expect_exit(0, &mut cli(&cluster, &renew));
    assert!(stderr.contains("ana keeps the earlier access to all namespaces"), "{stderr}");
    expect_exit(0, &mut laptop(&shop, "list"));

    expect_exit(0, &mut cli(&cluster, &["kubeconfig", "--revoke", "ana", "-n", "shop"]));
    wait_until_rejected(&shop);
    expect_exit(0, &mut laptop(&all, "kv list -n shop"));

    expect_exit(0, &mut laptop(&grant(&cluster, "new", "--namespace=shop"), "list"));
    expect_exit(1, &mut laptop(&shop, "list"));

    let (revoked, _) = expect_exit(0, &mut cli(&cluster, &["kubeconfig", "--revoke", "ana"]));
    assert_eq!(revoked, "revoked ana\nrevoked ana.shop\n");
    wait_until_rejected(&all);
    assert_eq!(cluster.kubectl(&["get", "rolebindings,clusterrolebindings", "-A", "-l", "coracle.dev/user"]), "");
}

#[test]
fn unusable_or_unsafe_access_is_rejected() {
    let cluster = Cluster::server();
    let error = |arguments: &[&str]| {
        let (stdout, stderr) = expect_exit(1, cli(&cluster, &["kubeconfig", "--user", "ana"]).args(arguments));
        assert_eq!(stdout, "");
        stderr
    };
    let url = cluster.url();

    assert!(error(&["-n", "shop"]).contains("listens only on loopback"));
    assert!(error(&["-n", "kube-system", "--server", &url]).contains("--all-namespaces"));

    cluster.kubectl(&["create", "clusterrolebinding", "ci", "--clusterrole=view", "--serviceaccount=ci:default"]);
    assert!(error(&["-n", "ci", "--server", &url]).contains("ClusterRoleBinding ci"));
    cluster.kubectl(&["create", "rolebinding", "cd", "--clusterrole=view", "--group=system:serviceaccounts:cd"]);
    assert!(error(&["-n", "cd", "--server", &url]).contains("RoleBinding default/cd"));

    cluster.wait_for("create", "serviceaccount/default");
    cluster.kubectl(&["run", "driver", "--image=example.invalid/driver", "--privileged"]);
    assert!(error(&["-n", "default", "--server", &url]).contains("driver: privileged"));
    assert_eq!(cluster.kubectl(&["get", "clusterrolebindings", "-l", "coracle.dev/user"]), "");
}
