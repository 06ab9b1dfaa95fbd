//! Automatic HTTPS against Pebble, which runs on the client's host and validates through the nodes' proxies.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, TcpListener},
};

use serde_json::{Value, json};
use test_support::{Process, tool};

use super::lab::Lab;
use crate::cluster::guest;

const DIRECTORY: &str = "https://192.168.10.100:14000/dir";
const CURL: &str = "curl -sS --max-time 10 --noproxy '*'";
const LIFETIME_SECONDS: u32 = 6 * 3600;
/// libfaketime leaves files in `/dev/shm`, so that is private.
const IN_FIVE_HOURS: &str = "mount -t tmpfs none /dev/shm
    export FAKETIME=+5h FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
    LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1); export LD_PRELOAD";

/// One cluster serves all steps, because starting it takes most of the time.
#[test]
fn certificates_are_issued_retried_and_renewed() {
    let Some(mut lab) = Lab::new(1) else { return };
    let pebble = Pebble::start(&lab);
    start_cluster(&mut lab);
    Pebble::resolve(&lab, "shop.test", lab.node(0).ipv4);
    Pebble::resolve(&lab, "blog.test", lab.node(0).ipv4);
    Pebble::resolve(&lab, "elsewhere.test", lab.client.ipv4);

    // Issuance.
    assert_eq!(run(&lab, "shop").0, "https://shop.test\n");
    assert_eq!(get(&lab, 0, "shop.test").as_deref(), Ok("200"));
    assert_eq!(lab.field("ingress/shop", ".status.loadBalancer.ingress[*].ports[*].port"), "80 443");
    assert!(cli(&lab, &["list"]).0.contains("https://shop.test"));
    wait_for_event(&lab, "shop", "Normal CertificateIssued: obtained a certificate for shop.test");
    let first_serial = serial(&lab, "shop.test").expect("a handshake");

    // A failed challenge.
    let (url, hints) = run(&lab, "elsewhere");
    assert_eq!(url, "http://elsewhere.test\n");
    assert!(hints.contains("warning: failed to obtain a certificate") && hints.contains("(connection)"), "{hints}");
    wait_for_event(&lab, "elsewhere", "Warning CertificateFailed: failed to obtain a certificate for elsewhere.test");

    // Neither a restart nor a re-created Ingress repeats an order. The new host needs its challenge to precede the allow-list.
    lab.kubectl(&["delete", "ingress", "shop"]);
    lab.stop_node(0);
    lab.start_node(0);
    lab.kubectl(&["create", "ingress", "shop", "--rule=shop.test/*=shop:80"]);
    let allow_list = "--annotation=nginx.ingress.kubernetes.io/allowlist-source-range=192.0.2.0/24";
    lab.kubectl(&["create", "ingress", "blog", "--rule=blog.test/*=shop:80", allow_list]);
    assert_eq!(lab.poll(|| get(&lab, 0, "blog.test")), "403");
    assert_eq!(lab.poll(|| serial(&lab, "shop.test")), first_serial);
    assert_eq!(pebble.count("Added order"), 3);

    // Two thirds of the lifetime and the backoff have passed.
    lab.kubectl(&["delete", "ingress", "blog"]);
    lab.power_off(0);
    lab.setup_script = Some(IN_FIVE_HOURS.to_owned());
    lab.start_node(0);
    lab.poll(|| if serial(&lab, "shop.test")? == first_serial { Err("not renewed".to_owned()) } else { Ok(()) });
    lab.poll(|| {
        let status = stored_status(&lab, "elsewhere.test")?;
        if status["rejections"] == 2 { Ok(()) } else { Err(format!("not retried: {}", status["failure"])) }
    });
    assert_eq!(pebble.count("Added order"), 5);
    assert_eq!(pebble.count("accounts in memory"), 1);
}

#[test]
fn new_leader_completes_the_order() {
    let Some(mut lab) = Lab::on_segments(&[10, 10, 10]) else { return };
    let pebble = Pebble::start(&lab);
    lab.servers = 3;
    start_cluster(&mut lab);
    let members = lab.poll(|| {
        let members = lab.coracle(0, &["member", "list"]);
        if members.contains("learner") || !members.contains("leader") { Err(members) } else { Ok(members) }
    });
    let leader_line = members.lines().find(|line| line.contains("leader")).expect("checked above");
    let leader = (0..3).find(|node| leader_line.contains(&format!("{}:", lab.node(*node).ipv4))).expect(&members);
    let survivor = (leader + 1) % 3;
    Pebble::resolve(&lab, "shop.test", lab.node(survivor).ipv4);

    // The order stops at its challenge while no proxy can bind port 80.
    let bind = |node| lab.node(node).enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80))).expect("bind port 80");
    let web_servers = [0, 1, 2].map(bind);
    lab.kubectl(&["create", "ingress", "shop", "--rule=shop.test/*=missing:80"]);
    lab.poll(|| {
        let has_challenge = stored_status(&lab, "shop.test")?["order"]["challenge"].is_object();
        has_challenge.then_some(()).ok_or("the order has no challenge".to_owned())
    });
    lab.kill_node(leader);
    drop(web_servers);

    assert_eq!(lab.poll(|| get(&lab, survivor, "shop.test")), "503");
    let counts = ["accounts in memory", "Added order", "Issued certificate"].map(|line| pebble.count(line));
    assert_eq!(counts, [1, 1, 1]);
}

fn start_cluster(lab: &mut Lab) {
    let ca_file = format!("--acme-ca-file={}/pebble-ca.pem", lab.dir().display());
    lab.start(&["--acme-directory", DIRECTORY, "--acme-contact", "admin@example.test", &ca_file]);
}

/// Returns stdout and stderr.
fn cli(lab: &Lab, arguments: &[&str]) -> (String, String) {
    let mut command = lab.coracle_command(0);
    let output = command.env("KUBECONFIG", lab.data(0).join("admin.kubeconfig")).args(arguments).output();
    let output = output.expect("run coracle");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}{}", lab.last_logs());
    (String::from_utf8_lossy(&output.stdout).into_owned(), stderr)
}

/// Runs an app at the host `NAME.test`.
fn run(lab: &Lab, name: &str) -> (String, String) {
    let guest = guest("probe-http.wasm");
    let host = format!("{name}.test");
    cli(lab, &["run", guest.to_str().expect("valid string"), "--detach", "--name", name, "--host", &host])
}

/// Returns the status of an HTTPS request that trusts only Pebble's root.
fn get(lab: &Lab, node: usize, host: &str) -> Result<String, String> {
    let target = format!("--resolve {host}:443:{} https://{host}/", lab.node(node).ipv4);
    let root = lab.dir().join("root.pem");
    lab.client.try_sh(&format!("{CURL} --cacert {} -o /dev/null -w '%{{http_code}}' {target}", root.display()))
}

/// Returns the serial number of the certificate that the first node serves.
fn serial(lab: &Lab, host: &str) -> Result<String, String> {
    let connect = format!("openssl s_client -connect {}:443 -servername {host} </dev/null", lab.node(0).ipv4);
    lab.client.try_sh(&format!("{connect} | openssl x509 -noout -serial"))
}

fn stored_status(lab: &Lab, host: &str) -> Result<Value, String> {
    let template = r#"go-template={{index .data "status.json" | base64decode}}"#;
    let name = format!("secret/acme.default.{host}");
    let output = lab.try_kubectl_with(&["get", "-n", "kube-system", &name, "-o", template], "");
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn wait_for_event(lab: &Lab, ingress: &str, expected: &str) {
    let selector = format!("--field-selector=involvedObject.kind=Ingress,involvedObject.name={ingress}");
    let template = r#"jsonpath={range .items[*]}{.type} {.reason}: {.message}{"\n"}{end}"#;
    lab.poll(|| {
        let events = lab.kubectl(&["get", "events", &selector, "-o", template]);
        if events.contains(expected) { Ok(()) } else { Err(events) }
    });
}

/// The CA and its DNS server, which are killed on drop.
struct Pebble {
    _processes: [Process; 2],
    log: std::path::PathBuf,
}

impl Pebble {
    /// Writes the CA of the directory to `pebble-ca.pem`, and the root of the issued certificates to `root.pem`.
    fn start(lab: &Lab) -> Self {
        let path = |name: &str| lab.dir().join(name);
        let ip = lab.client.ipv4;
        let generated = rcgen::generate_simple_self_signed([ip.to_string()]).expect("a certificate");
        fs::write(path("pebble-ca.pem"), generated.cert.pem()).expect("write certificate");
        fs::write(path("pebble.key"), generated.signing_key.serialize_pem()).expect("write key");
        let config = json!({"pebble": {
            "listenAddress": format!("{ip}:14000"),
            "managementListenAddress": format!("{ip}:15000"),
            "certificate": path("pebble-ca.pem"),
            "privateKey": path("pebble.key"),
            "httpPort": 80,
            "certificateValidityPeriod": LIFETIME_SECONDS,
        }});
        fs::write(path("pebble.json"), config.to_string()).expect("write configuration");

        let mut dns = lab.client.command(tool("pebble-challtestsrv"));
        dns.args(["-dns01=127.0.0.1:8053", "-management=127.0.0.1:8055", "-defaultIPv4=", "-defaultIPv6="]);
        dns.args(["-http01=", "-https01=", "-tlsalpn01="]);
        let mut ca = lab.client.command(tool("pebble"));
        ca.args(["-dnsserver", "127.0.0.1:8053", "-config"]).arg(path("pebble.json"));
        // Without random delays, rejections and reuse of authorizations, every order is validated at once.
        ca.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")]);

        let log = File::create(path("pebble.log")).expect("create log");
        let output = || log.try_clone().expect("clone file");
        let processes = [dns, ca].map(|mut command| Process::spawn(command.stdout(output()).stderr(output())));

        let fetch_root = format!("cd {} && {CURL} -f --cacert pebble-ca.pem -o root.pem", lab.dir().display());
        lab.poll(|| lab.client.try_sh(&format!("{fetch_root} https://{ip}:15000/roots/0")));
        Self { _processes: processes, log: path("pebble.log") }
    }

    fn resolve(lab: &Lab, host: &str, ip: Ipv4Addr) {
        let record = json!({"host": host, "addresses": [ip]});
        lab.poll(|| lab.client.try_sh(&format!("{CURL} -f -d '{record}' http://127.0.0.1:8055/add-a")));
    }

    /// Counts the occurrences of `text` in the log.
    fn count(&self, text: &str) -> usize {
        fs::read_to_string(&self.log).expect("read log").matches(text).count()
    }
}
