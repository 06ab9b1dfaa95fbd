//! Nodes that can only dial out, and a server behind a router.

use std::{fs, process::Stdio};

use test_support::{Process, tool};

use super::lab::{Kind, Lab, PORTS, PodSpec};
use crate::process::{stdout_or_stderr, try_run};

#[test]
fn node_behind_nat_is_reached_through_either_server() {
    let Some(mut lab) = Lab::new(3) else { return };
    lab.router.sh("nft 'add table inet nat
        add chain inet nat forward { type filter hook forward priority filter; }
        add chain inet nat postrouting { type nat hook postrouting priority srcnat; }
        add rule inet nat forward oifname segment20 ct state new drop
        add rule inet nat postrouting iifname segment20 masquerade'");
    lab.servers = 2;
    lab.start(&[]);
    let _pods = lab.start_pods(&[PodSpec::new("remote", Kind::Linux, 2)]);

    for server in 0..lab.servers {
        check_kubelet_calls(&lab, server);
    }

    // This ends the tunnel, whichever server has it.
    for server in 0..lab.servers {
        lab.kill_node(server);
        lab.start_node(server);
    }
    for server in 0..lab.servers {
        check_kubelet_calls(&lab, server);
    }
}

#[test]
fn node_joins_and_is_reached_through_a_proxy() {
    let Some(mut lab) = Lab::on_segments(&[10, 20]) else { return };
    lab.router.sh("nft 'add table inet firewall
        add chain inet firewall forward { type filter hook forward priority filter; policy drop; }'");
    let config = lab.dir().join("tinyproxy.conf");
    fs::write(&config, "Port 3128\nListen 192.168.20.254\nBasicAuth site secret\nLogLevel Error\n")
        .expect("write config");
    let mut command = lab.router.command(tool("tinyproxy"));
    let _proxy = Process::spawn(command.args(["-d", "-c"]).arg(config).stdout(Stdio::null()));

    lab.setup_script = Some("export HTTPS_PROXY=http://site:secret@192.168.20.254:3128".to_owned());
    lab.start(&[]);
    let _pods = lab.start_pods(&[PodSpec::new("remote", Kind::Linux, 1)]);

    check_kubelet_calls(&lab, 0);

    let mut list = lab.coracle_command(1);
    try_run(list.args(["list", "--kubeconfig"]).arg(lab.data(0).join("admin.kubeconfig")))
        .expect("the CLI uses the proxy");
}

#[test]
fn node_starts_although_its_own_server_advertises_an_unreachable_address() {
    let Some(mut lab) = Lab::new(1) else { return };
    lab.node_flags = ["--advertise-host", "198.51.100.1", "--metered"].map(str::to_owned).to_vec();

    lab.start_node(0);

    let duration = ["get", "lease/n1", "--namespace=kube-node-lease", "--output=jsonpath={.spec.leaseDurationSeconds}"];
    lab.poll(|| match kubectl(&lab, 0, &duration)? {
        seconds if seconds == "300" => Ok(()),
        seconds => Err(format!("the Lease of a metered node lasts {seconds} s")),
    });
}

/// Checks that `server` reaches the Pod `remote`.
fn check_kubelet_calls(lab: &Lab, server: usize) {
    // A node opens its tunnel in the background.
    lab.poll(|| kubectl(lab, server, &["logs", "remote"]));

    // The output exceeds a connection's window.
    let output = kubectl(lab, server, &["exec", "remote", "--", "seq", "100000"]).expect("exec succeeds");
    assert!(output.lines().eq((1..=100_000).map(|number| number.to_string())));

    let path = format!("/api/v1/namespaces/default/pods/remote:{}/proxy/", PORTS[0]);
    let proxied = kubectl(lab, server, &["get", "--raw", &path]).expect("the Pod responds");
    assert!(proxied.starts_with("remote "), "{proxied}");
}

fn kubectl(lab: &Lab, server: usize, arguments: &[&str]) -> Result<String, String> {
    let server = format!("--server=https://{}:6443", lab.node(server).ipv4);
    stdout_or_stderr(&lab.try_kubectl(&[&[server.as_str()], arguments].concat()))
}
