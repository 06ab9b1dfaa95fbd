//! How a new cluster chooses its datapath and CIDRs, and how other hosts adopt them.

use std::{fs, process::Command};

use serde_json::Value;

use super::lab::{Host, Lab};
use crate::{cluster::isolate_from_host, process::start_and_wait};

/// Root in a container, which has neither capability.
const CONTAINER: &[&str] = &["setpriv", "--bounding-set", "-net_admin,-sys_admin"];
/// Root in a user namespace, whose capabilities do not apply to the host's network.
const USER_NAMESPACE: &[&str] = &["unshare", "--map-root-user"];
const ORDINARY_USER: &[&str] = &["unshare", "--map-user=1000", "--map-group=1000"];
const READ_ONLY_SYSCTLS: &[&str] =
    &["unshare", "--mount", "sh", "-c", "mount --bind -o ro /proc/sys /proc/sys && exec \"$0\" \"$@\""];
const ROOT: &[&str] = &["env"];

fn coracle(host: &Host, wrapper: &[&str], arguments: &str) -> Command {
    let mut command = isolate_from_host(host.command(wrapper[0]));
    command.args(&wrapper[1..]).arg(env!("CARGO_BIN_EXE_coracle")).args(arguments.split_whitespace());
    command
}

fn error_of(mut command: Command) -> String {
    let output = command.output().expect("run coracle");
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Starts and stops a server, and returns the network configuration that it recorded.
fn recorded_network(lab: &Lab, mut command: Command, name: &str) -> Value {
    let data = lab.dir().join(name);
    command.arg("--data-dir").arg(&data);
    drop(start_and_wait(command, &lab.dir().join(format!("{name}.log")), "Coracle serves"));
    serde_json::from_slice(&fs::read(data.join("server/network.json")).expect("read record")).expect("valid JSON")
}

#[test]
fn only_root_with_network_privileges_defaults_to_the_kernel_datapath() {
    let Some(lab) = Lab::new(1) else { return };
    let kernel = "10.32.0.0/12";
    let userspace = "127.64.0.0/12";

    for (name, wrapper, expected) in [
        ("root", ROOT, kernel),
        ("container", CONTAINER, userspace),
        ("read-only", READ_ONLY_SYSCTLS, userspace),
        ("namespace", USER_NAMESPACE, userspace),
        ("user", ORDINARY_USER, userspace),
    ] {
        let network = recorded_network(&lab, coracle(lab.node(0), wrapper, "server"), name);
        assert_eq!(network["clusterCidr"], expected, "{name}");
    }
}

#[test]
fn unusable_network_options_are_rejected_before_anything_is_stored() {
    let Some(lab) = Lab::new(1) else { return };

    for (wrapper, flags, expected) in [
        (ROOT, "--cluster-cidr 192.168.0.0/16", "overlaps this host's route to 192.168.10."),
        (ROOT, "--cluster-cidr 10.0.0.0/8 --service-cidr 10.96.0.0/16", "overlaps --service-cidr"),
        (ROOT, "--datapath kernel --service-cidr 127.96.0.0/16", "outside 127.0.0.0/8"),
        (ROOT, "--node-ip fd00:10::1,192.168.10.1", "--node-ip takes"),
        (CONTAINER, "--datapath kernel", "CAP_NET_ADMIN"),
        (USER_NAMESPACE, "--cluster-cidr 10.32.0.0/12", "user namespace"),
    ] {
        let mut command = coracle(lab.node(0), wrapper, &format!("up {flags}"));
        command.arg("--data-dir").arg(lab.data(0));

        let error = error_of(command);
        assert!(error.contains(expected), "{flags}: {error}");
        assert!(!lab.data(0).exists(), "{flags}");
    }
}

#[test]
fn joining_hosts_adopt_the_network_that_avoids_the_first_hosts_routes() {
    let Some(mut lab) = Lab::new(1) else { return };
    lab.node(0).sh("ip route add 10.40.0.0/16 dev eth0; ip route add 10.96.0.0/24 dev eth0");
    lab.start(&["--network-backend", "vxlan", "--cluster-domain", "edge.example"]);
    let join = |subcommand: &str, wrapper: &[&str], role: &str, flags: &str| {
        let token = lab.dir().join(role);
        fs::write(&token, lab.coracle(0, &["token", "create", "--role", role])).expect("write token");
        let mut command =
            coracle(&lab.client, wrapper, &format!("{subcommand} --join https://192.168.10.1:6443 {flags}"));
        command.arg("--token-file").arg(token).current_dir(lab.dir());
        command
    };

    assert_eq!(lab.field("node/n1", ".spec.podCIDR"), "10.48.0.0/24");
    assert_eq!(lab.cluster_ip("kubernetes").to_string(), "10.32.0.1");

    let error = error_of(join("agent", ORDINARY_USER, "agent", "--node-name rootless"));
    assert!(error.contains("the cluster uses the kernel datapath, but this process is not root"), "{error}");
    let error = error_of(join("up", ORDINARY_USER, "server", "--server-name rootless"));
    assert!(error.contains("the cluster uses the kernel datapath, which the joining host cannot use"), "{error}");
    let error = error_of(join("server", ROOT, "server", "--server-name other --datapath userspace"));
    assert!(error.contains("--cluster-cidr 10.48.0.0/12"), "{error}");

    let first = fs::read(lab.data(0).join("server/network.json")).expect("read record");
    let second = recorded_network(&lab, join("server", ORDINARY_USER, "server", "--server-name s2"), "s2");
    assert_eq!(second, serde_json::from_slice::<Value>(&first).expect("valid JSON"));
    assert_eq!((&second["backend"], &second["domain"]), (&"vxlan".into(), &"edge.example".into()));
}
