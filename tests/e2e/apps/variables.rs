//! Spin variables from a real Vault.

use std::{fs, net::SocketAddr};

use serde_json::json;
use test_support::{RecordingServer, VaultServer, require_tool};

use super::{deployment, http_component, push, roll_out, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::get,
    http,
    ports::free_port,
};

#[test]
fn vault_provides_variables_and_outbound_rules() {
    require_tool!("vault");
    let vault = VaultServer::start();
    let backend = RecordingServer::start(|_| Some(b"allowed".to_vec()));
    vault.put("shop/password", "first");
    vault.put("shop/backend", &backend.address.to_string());

    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let reader = format!(
        "source = '{}'\nvariables.text = '{{{{ password }}}} {{{{ colour }}}}'",
        guest("probe-services.wasm").display()
    );
    let client = format!(
        "source = '{}'\nallowed_outbound_hosts = ['http://{{{{ backend }}}}']",
        guest("probe-http.wasm").display()
    );
    let body = format!(
        "variables = {{ password.required = true, backend.required = true, colour.default = 'red' }}\n{}{}",
        http_component("reader", "/variable", &reader),
        http_component("client", "/...", &client),
    );
    let image = push(&cluster, &spin_project(dir.path(), &body));

    let app = |name: &str, token: &str, port: u16| {
        let config = dir.path().join(name);
        let provider =
            format!("type = 'vault'\nurl = '{}'\ntoken = '{token}'\nmount = 'secret'\nprefix = 'shop'", vault.url);
        fs::write(&config, format!("[[config_provider]]\n{provider}")).unwrap();

        let mut app = deployment(name, &image, &config, &json!({}), &[]);
        let container = &mut app["spec"]["template"]["spec"]["containers"][0];
        container["volumeMounts"][0]["mountPath"] = "/runtime-config.toml".into();
        container["ports"] = json!([{"containerPort": port}]);
        app
    };
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    roll_out(&cluster, &app("shop", VaultServer::TOKEN, address.port()));

    assert_eq!(get(address, "/variable"), "first red");
    vault.put("shop/password", "second");
    assert_eq!(get(address, "/variable"), "second red");
    assert!(get(address, &format!("/fetch/http/{}/", backend.address)).contains("allowed"));

    // The next runtime resolves the outbound rule again, on a worker thread.
    cluster.kill_runtime();
    assert_eq!(http::get_until_ok(address, "/variable").0.body, "second red");
    assert_eq!(cluster.field("pods", ".items[0].status.containerStatuses[0].restartCount"), "0");

    cluster.apply(&app("stranger", "hunter2", free_port()).to_string());
    cluster.wait_for_events(&["failed to read variable \"backend\" from Vault: 403 Forbidden"]);
    assert!(!cluster.kubectl(&["get", "events"]).contains("hunter2"));

    drop(vault);
    let failed = get(address, "/variable");
    assert!(failed.contains("from Vault"), "{failed}");
}
