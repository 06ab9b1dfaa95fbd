//! Nodes that require signatures, with the real cosign and the cluster registry.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;
use test_support::{require_root, require_tool, tool};

use super::{EMPTY_COMMAND, create_pod};
use crate::{
    cluster::{Cluster, coracle},
    manifest::Pod,
    process::{assert_fails, succeeded},
    registry::Registry,
};

const CLUSTER_REGISTRY: &str = "registry.coracle.internal";
/// Keeps cosign from contacting Sigstore's public services.
const OFFLINE: &str = "--use-signing-config=false --tlog-upload=false --yes";
const SIMPLE_SIGNING: &str = "--new-bundle-format=false";

/// A directory in which cosign and `coracle image` run with access to a cluster's registry.
struct Workspace {
    dir: tempfile::TempDir,
    cosign: PathBuf,
    data_dir: PathBuf,
    /// The `HOST:PORT` of the cluster registry.
    server: String,
}

impl Workspace {
    fn new(cluster: &Cluster, cosign: PathBuf) -> Self {
        cluster.kubectl(&["create", "serviceaccount", "ci"]);
        cluster.kubectl(&[
            "create",
            "clusterrolebinding",
            "ci",
            "--clusterrole=cluster-admin",
            "--serviceaccount=default:ci",
        ]);
        let token = cluster.kubectl(&["create", "token", "ci"]);

        let dir = tempfile::tempdir().expect("create directory");
        let server = cluster.url().replace("https://", "");
        let config = json!({"auths": {&server: {"auth": STANDARD.encode(format!("ci:{}", token.trim()))}}});
        fs::write(dir.path().join("config.json"), config.to_string()).expect("write file");
        Self { dir, cosign, data_dir: cluster.data().to_owned(), server }
    }

    fn run(&self, mut command: Command, arguments: &str) -> Output {
        command.args(arguments.split(' ')).current_dir(&self.dir);
        command.env("HOME", self.dir.path()).env("DOCKER_CONFIG", self.dir.path()).env_remove("KUBECONFIG");
        command.output().expect("run command")
    }

    #[track_caller]
    fn cosign(&self, arguments: &str) -> String {
        let mut command = Command::new(&self.cosign);
        command.env("SSL_CERT_FILE", self.data_dir.join("server/pki/ca.crt")).env("COSIGN_PASSWORD", "");
        succeeded(self.run(command, &arguments.replace(CLUSTER_REGISTRY, &self.server))).0
    }

    fn image(&self, arguments: &str) -> Output {
        self.run(coracle(), &format!("image {arguments} --data-dir {}", self.data_dir.display()))
    }

    /// Writes a Wasm command that a custom section makes unique, and returns the file's name.
    fn write_module(&self, name: &str) -> String {
        let length = u8::try_from(name.len()).expect("a short name");
        let file = format!("{name}.wasm");
        fs::write(self.dir.path().join(&file), [EMPTY_COMMAND, &[0, length + 1, length], name.as_bytes()].concat())
            .expect("write file");
        file
    }

    /// Pushes a new Wasm image, and returns its reference by digest.
    fn push(&self, name: &str) -> String {
        succeeded(self.image(&format!("push {}", self.write_module(name)))).0
    }

    /// Pushes a new Wasm image, and signs it.
    fn push_signed(&self, name: &str, options: &str) -> String {
        let image = self.push(name);
        self.cosign(&format!("sign {OFFLINE} {options} {image}"));
        image
    }
}

#[test]
fn node_runs_only_images_that_cosign_signed_with_a_trusted_key() {
    require_root!();
    require_tool!("cosign");
    let mut cluster = Cluster::up();
    let workspace = Workspace::new(&cluster, tool("cosign"));
    succeeded(workspace.image(&format!("import {} --name early:v1 --local", workspace.write_module("early"))));

    workspace.cosign("generate-key-pair --output-key-prefix p256");
    workspace.cosign("generate-key-pair --output-key-prefix other");
    succeeded(
        workspace.run(Command::new("openssl"), "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out p384.pem"),
    );
    workspace.cosign("import-key-pair --key p384.pem --output-key-prefix p384");
    cluster.stop();
    for key in ["p256.pub", "p384.pub"] {
        cluster.add_arguments(&["--image-signature-key-file", &workspace.dir.path().join(key).to_string_lossy()]);
    }
    cluster.start();

    let bundle = workspace.push_signed("bundle", "--key p256.key");
    let simple = workspace.push_signed("simple", &format!("--key p384.key {SIMPLE_SIGNING}"));
    let untrusted = workspace.push_signed("untrusted", "--key other.key");

    let payload = workspace.cosign(&format!("generate {bundle}"));
    fs::write(workspace.dir.path().join("payload"), payload).expect("write file");
    let altered = workspace.push_signed("altered", &format!("--key p256.key {SIMPLE_SIGNING} --payload payload"));

    let attested = workspace.push("attested");
    workspace.cosign(&format!("attest {OFFLINE} --key p256.key --type custom --predicate payload {attested}"));

    let upstream = Registry::start();
    workspace.cosign(&format!("save --dir linux {}/busybox:echo", upstream.host()));
    let linux = succeeded(workspace.image("push linux")).0;
    workspace.cosign(&format!("sign {OFFLINE} --key p256.key {linux}"));

    let signed = [("bundle", &bundle), ("simple", &simple), ("linux", &linux)];
    let rejected =
        [("untrusted", &untrusted), ("altered", &altered), ("attested", &attested), ("busybox", &upstream.image())];
    for (name, image) in signed.into_iter().chain(rejected) {
        create_pod(&cluster, name, image, "IfNotPresent", &[]);
    }
    create_pod(&cluster, "early", "early:v1", "Never", &[]);
    cluster.apply(&Pod::new("volume", &bundle).volume_at(
        "v",
        "/v",
        format!("image: {{reference: '{}'}}", upstream.image()),
    ));

    let causes = [
        ("untrusted", "is signed, but not by a trusted key"),
        ("altered", "was altered: its signature is for"),
        ("attested", "is unsigned"),
        ("busybox", "is unsigned"),
        ("early", "is unsigned"),
        ("volume", "is unsigned"),
    ];
    cluster.watch_events(causes.into(), |(pod, cause), event| {
        event.starts_with(&format!("{pod} Failed: "))
            && event.contains("SignatureValidationFailed: ")
            && event.contains(cause)
    });
    cluster.wait_for(
        "jsonpath={.status.containerStatuses[0].state.waiting.reason}=SignatureValidationFailed",
        "pod/early",
    );
    for (name, _) in signed {
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", &format!("pod/{name}"));
    }
    for (name, _) in causes {
        assert_eq!(cluster.field(&format!("pod/{name}"), ".status.phase"), "Pending", "{name}");
    }

    // An image that is on the node without a signature runs once it has been signed.
    let early = workspace.push_signed("early", "--key p256.key");
    let id = early.rsplit('@').next().expect("a digest");
    assert!(succeeded(workspace.image("list")).0.contains(id), "the pushed image is the imported one");
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &create_pod(&cluster, "late", &early, "IfNotPresent", &[]));

    // An import takes the signatures from the layout, and publishes them with the image.
    assert_fails(workspace.image("import attested.wasm --name attested:v1"), "is unsigned");
    for (name, options) in [("saved", "--key p256.key"), ("saved-simple", &format!("--key p256.key {SIMPLE_SIGNING}"))]
    {
        workspace.cosign(&format!("save --dir {name} {}", workspace.push_signed(name, options)));
        let (_, report) = succeeded(workspace.image(&format!("import {name} --name {name}:v1")));
        assert!(report.contains("available on all nodes"), "{report}");

        succeeded(workspace.image(&format!("rm {name}:v1")));
        let pod = create_pod(&cluster, name, &format!("{name}:v1"), "IfNotPresent", &[]);
        cluster.wait_for("jsonpath={.status.phase}=Succeeded", &pod);
    }
}

#[test]
fn unusable_signature_options_are_rejected_at_start() {
    let dir = tempfile::tempdir().expect("create directory");
    fs::write(dir.path().join("key.pub"), "not a key").expect("write file");
    let agent = |arguments: &[&str]| {
        let mut command = coracle();
        command.current_dir(&dir).args(["agent", "--image-signature-key-file", "key.pub"]);
        command.args(arguments).output().expect("run command")
    };

    assert_fails(agent(&[]), "found no PEM block labelled PUBLIC KEY");
    assert_fails(agent(&["--container-runtime-endpoint", "cri.sock"]), "cannot be used with");
}
