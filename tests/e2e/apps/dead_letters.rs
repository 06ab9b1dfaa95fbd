//! `coracle dead-letters`, and the reports of dead letters and brokers in `coracle status`, `run` and `delete`.

use std::{collections::BTreeSet, fs, process::Command};

use serde_json::{Value, json};
use test_support::{MqttBroker, tool};

use super::{http_component, roll_out, spin_project, triggers::Site};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{cli, deploy, expect_exit, serve},
    kubelet_metrics::{scrape, sum},
    ports::free_port,
};

/// Only a hang reaches this, also on a loaded host.
const LONG_TIMEOUT: &str = "--timeout=120";

/// The app `app`, which subscribes to `in/+`. It writes to the directory `sub`, and so fails until [`Self::fix`].
struct Fixture {
    site: Site,
    broker: MqttBroker,
}

impl Fixture {
    fn start(attempts: Option<&str>) -> Self {
        let site = Site::start();
        let broker = MqttBroker::start();
        let mut handler = site.handler("app", 1, &triggers(&broker));
        let pod = &mut handler["spec"]["template"];
        pod["spec"]["containers"][0]["env"] = json!([{"name": "OUT", "value": "/host/sub/out"}]);
        if let Some(attempts) = attempts {
            pod["metadata"]["annotations"]["coracle.dev/message-attempts"] = attempts.into();
        }

        roll_out(&site.cluster, &handler);
        Self { site, broker }
    }

    fn fix(&self) {
        fs::create_dir(self.site.dir.path().join("sub")).expect("create directory");
    }

    /// Returns the distinct payloads that the handler has recorded.
    fn handled(&self) -> BTreeSet<String> {
        let text = fs::read_to_string(self.site.dir.path().join("sub/out")).unwrap_or_default();
        text.lines().filter_map(|line| Some(line.split_once(' ')?.1.to_owned())).collect()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        cli(&self.site.cluster, &[&["dead-letters"], arguments].concat())
    }

    fn succeed(&self, arguments: &[&str]) -> String {
        expect_exit(0, &mut self.command(arguments)).0
    }

    fn fail(&self, arguments: &[&str]) -> String {
        expect_exit(1, &mut self.command(arguments)).1
    }

    fn letters(&self) -> Vec<Value> {
        serde_json::from_str(&self.succeed(&["list", "-o", "json"])).expect("a JSON array")
    }

    /// Waits for `count` letters in `state`, and returns their IDs. It times out only when their number stops growing.
    fn wait_for_letters(&self, count: usize, state: &str) -> Vec<String> {
        let mut ids: Vec<String> = Vec::new();
        while ids.len() < count {
            ids = self.site.cluster.poll(|| {
                let letters = self.letters().into_iter().filter(|letter| letter["state"] == state);
                let found: Vec<_> = letters.map(|letter| letter["id"].as_str().expect("an ID").to_owned()).collect();
                if found.len() > ids.len() { Ok(found) } else { Err(format!("{} of {count} letters", found.len())) }
            });
        }
        assert_eq!(ids.len(), count);
        ids
    }
}

fn triggers(broker: &MqttBroker) -> Value {
    json!([{"type": "mqtt", "address": broker.url(), "topic": "in/+", "qos": 1}])
}

/// Waits until the output of `coracle status app` meets `condition`.
fn wait_for_status(site: &Site, condition: impl Fn(&str) -> bool) {
    site.cluster.poll(|| {
        let (status, _) = expect_exit(0, &mut cli(&site.cluster, &["status", "app"]));
        if condition(&status) { Ok(()) } else { Err(status) }
    });
}

#[test]
fn failing_messages_block_no_others_and_one_command_delivers_them() {
    const COUNT: usize = 10_000;
    let app = Fixture::start(None);
    app.broker.publish("in/a", &(0..COUNT).map(|number| format!("{number}\n")).collect::<String>());
    app.wait_for_letters(COUNT, "retrying");

    // The handler needs no directory for `skip`. Once the message after them is parked, all have succeeded.
    app.broker.publish("in/a", &format!("{}{COUNT}\n", "skip\n".repeat(100)));
    app.wait_for_letters(COUNT + 1, "retrying");

    app.fix();
    app.succeed(&["retry", "app", LONG_TIMEOUT]);
    assert_eq!(app.handled(), (0..=COUNT).map(|number| number.to_string()).collect::<BTreeSet<_>>());
    assert_eq!(app.succeed(&["list", "-o", "json"]), "[]\n");
}

#[test]
fn large_payload_is_shown_and_delivered_byte_for_byte() {
    let app = Fixture::start(Some("1"));
    let payload: Vec<u8> = (0..2_u32 << 20).map(|index| (index % 251) as u8).collect();
    let file = app.site.dir.path().join("payload");
    fs::write(&file, &payload).unwrap();
    let topic = format!("{}/in/a", app.broker.url());
    expect_exit(0, Command::new(tool("mosquitto_pub")).args(["-L", &topic, "-q", "1", "-f"]).arg(&file));
    let id = app.wait_for_letters(1, "stopped").remove(0);

    let raw = app.command(&["show", "app", &id, "--payload"]).output().unwrap();
    assert!(raw.status.success() && raw.stdout == payload, "{} bytes differ", raw.stdout.len());
    let details = app.succeed(&["show", "app", &id]);
    assert!(details.contains("Topic:     in/a\n") && details.contains("Bytes:     2097152\n"), "{details}");
    assert!(details.chars().all(|character| character == '\n' || !character.is_control()), "{details:?}");

    app.fix();
    app.succeed(&["retry", "app", LONG_TIMEOUT]);
    let recorded = fs::read(app.site.dir.path().join("sub/out")).unwrap();
    assert!(recorded == [b"in/a ".as_slice(), &payload, b"\n"].concat(), "{} bytes differ", recorded.len());
}

#[test]
fn stopped_letters_are_retried_only_on_request() {
    let app = Fixture::start(Some("2"));
    app.broker.publish("in/a", "one\ntwo\n");
    let ids = app.wait_for_letters(2, "stopped");
    assert!(app.letters().iter().all(|letter| letter["attempts"] == 2));

    let error = app.fail(&["retry", "app", LONG_TIMEOUT]);
    assert!(error.contains("failed to deliver 2 of 2 dead letters: the handler still fails: "), "{error}");

    app.fix();
    let payload = app.succeed(&["show", "app", &ids[0], "--payload"]);
    assert_eq!(app.succeed(&["retry", "app", &ids[0], LONG_TIMEOUT]), "delivered 1 dead letter\n");
    assert_eq!(app.wait_for_letters(1, "stopped"), ids[1..]);
    assert_eq!(app.handled(), BTreeSet::from([payload]));
}

#[test]
fn purge_needs_confirmation_and_known_ids() {
    let app = Fixture::start(None);
    app.broker.publish("in/a", &format!("one\ntwo\n{}\n", "x".repeat(100_000)));
    let ids = app.wait_for_letters(3, "retrying");
    let chunks = || expect_exit(0, &mut cli(&app.site.cluster, &["kv", "list", "--store=dead-letters/payloads"])).0;
    assert_ne!(chunks(), "");

    assert!(app.fail(&["purge", "app"]).contains("pass --yes"));
    assert!(app.fail(&["purge", "app", &ids[0], "abc", "--yes"]).contains("app has no dead letter \"abc\""));
    assert!(app.fail(&["purge", "typo", "--yes"]).contains("no app \"typo\""));
    assert_eq!(app.succeed(&["purge", "app", &ids[0], "--yes"]), "purged 1 dead letter\n");
    assert_eq!(app.wait_for_letters(2, "retrying"), ids[1..]);

    assert_eq!(app.succeed(&["purge", "app", "--yes"]), "purged 2 dead letters\n");
    assert_eq!(app.succeed(&["list", "app"]), "");
    assert_eq!(chunks(), "");
}

#[test]
fn letters_of_an_app_without_replicas_are_counted_and_stay() {
    let app = Fixture::start(None);
    let cluster = &app.site.cluster;
    app.broker.publish("in/a", "one\ntwo\n");
    app.wait_for_letters(2, "retrying");
    cluster.poll(|| {
        let text = scrape(cluster, "metrics/cadvisor");
        if sum(&text, "container_wasm_dead_letters") == Some(2.0) { Ok(()) } else { Err(text) }
    });
    let error = app.fail(&["retry", "app", "--timeout=1"]);
    assert!(error.contains("failed to deliver 2 of 2 dead letters: the handler still fails"), "{error}");

    expect_exit(0, &mut cli(cluster, &["scale", "app", "0"]));
    wait_for_status(&app.site, |status| status.contains("2 dead letters") && !status.contains("POD"));
    let error = app.fail(&["retry", "app", LONG_TIMEOUT]);
    assert!(error.contains("app has no running replica"), "{error}");

    app.fix();
    expect_exit(0, &mut cli(cluster, &["scale", "app", "1"]));
    app.succeed(&["retry", "app", LONG_TIMEOUT]);
    assert_eq!(app.handled().len(), 2);
    wait_for_status(&app.site, |status| !status.contains("dead letter"));
}

#[test]
fn letters_of_a_renamed_container_are_moved_to_a_pod() {
    let app = Fixture::start(Some("1"));
    let cluster = &app.site.cluster;
    let large = "x".repeat(100_000);
    app.broker.publish("in/a", &format!("small\n{large}\n"));
    app.wait_for_letters(2, "stopped");

    let rename = json!([{"op": "replace", "path": "/spec/template/spec/containers/0/name", "value": "renamed"}]);
    cluster.kubectl(&["patch", "deployment", "app", "--type=json", "-p", &rename.to_string()]);
    let pod = cluster.poll(|| {
        let pods = cluster.get(&["pods"]);
        match pods["items"].as_array().expect("items").as_slice() {
            [pod] if pod["spec"]["containers"][0]["name"] == "renamed" && pod["status"]["phase"] == "Running" => {
                Ok(pod["metadata"]["name"].as_str().expect("a name").to_owned())
            }
            _ => Err(pods.to_string()),
        }
    });
    app.fix();

    let error = app.fail(&["retry", "app", "--timeout=1"]);
    assert!(
        error.contains("no running replica of container app") && error.contains(&format!("--pod {pod}")),
        "{error}"
    );
    assert!(app.fail(&["retry", "app", "--pod=typo"]).contains("app has no active Pod \"typo\""));

    assert_eq!(app.succeed(&["retry", "app", "--pod", &pod, LONG_TIMEOUT]), "delivered 2 dead letters\n");
    assert_eq!(app.handled(), BTreeSet::from(["small".to_owned(), large]));
    assert_eq!(app.succeed(&["list", "-o", "json"]), "[]\n");
}

#[test]
fn status_needs_neither_the_guest_store_nor_access_to_it() {
    let site = Site::start();
    let cluster = &site.cluster;
    cluster.kubectl(&["create", "deployment", "app", "--image=events:v1", "--replicas=0"]);
    for arguments in [["status", "app"].as_slice(), &["dead-letters", "list"], &["dead-letters", "retry", "app"]] {
        expect_exit(0, &mut cli(cluster, arguments));
    }
    let store = cluster.data().join("server/store");
    assert!(store.exists() && !store.join("guest-db").exists());

    cluster.kubectl(&["create", "rolebinding", "viewer", "--clusterrole=view", "--serviceaccount=default:default"]);
    let mut config: Value = serde_json::from_str(&cluster.kubectl(&["config", "view", "--raw", "-o", "json"])).unwrap();
    config["users"][0]["user"] = json!({"token": cluster.kubectl(&["create", "token", "default"]).trim()});
    let kubeconfig = site.dir.path().join("kubeconfig");
    fs::write(&kubeconfig, config.to_string()).unwrap();

    cluster.poll(|| {
        let output = cli(cluster, &["status", "app"]).env("KUBECONFIG", &kubeconfig).output().unwrap();
        if output.status.success() && output.stderr.is_empty() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let (_, error) = expect_exit(1, cli(cluster, &["dead-letters", "list"]).env("KUBECONFIG", &kubeconfig));
    assert!(error.contains("failed to access dead letters"), "{error}");
}

#[test]
fn delete_names_the_letters_that_stay() {
    let cluster = Cluster::up();
    let succeed = |arguments: &[&str]| expect_exit(0, &mut cli(&cluster, arguments));
    deploy(&cluster, &guest("probe-http.wasm"), &["--name=app"]);
    // Neither command decodes a letter, so a damaged one can be purged.
    succeed(&["kv", "--store=dead-letters/messages", "set", "app/app/01-600", "damaged"]);

    let (_, hints) = succeed(&["delete", "app"]);
    assert!(hints.contains("1 dead letter,") && hints.contains("coracle dead-letters purge app -n default"), "{hints}");
    assert_eq!(succeed(&["dead-letters", "purge", "app", "--yes"]).0, "purged 1 dead letter\n");
}

#[test]
fn run_and_status_report_the_missing_broker_of_a_ready_app() {
    let site = Site::start();
    let web = http_component("web", "/...", &format!("source = '{}'", guest("probe-http.wasm").display()));
    // The address is the Pod's own, where no broker listens.
    let events = format!(
        "[[trigger.mqtt]]\ncomponent = 'events'\naddress = 'mqtt://127.0.0.1:{}'\ntopic = 'in'\nqos = '1'\n\
         [component.events]\nsource = '{}'\n",
        free_port(),
        guest("probe-events.wasm").display(),
    );
    let project = spin_project(site.dir.path(), &format!("{web}{events}"));
    let fail = |timeout: &str| expect_exit(1, &mut serve(&site.cluster, &project, &["--detach", timeout])).1;

    let error = fail("--timeout=15");
    assert!(error.contains("error: app is not ready after 15 s"), "{error}");
    wait_for_status(&site, |status| status.contains("1/1 ready") && status.contains("Running (BrokerUnavailable)"));

    // The Pod is unchanged, so only its condition has the cause.
    let error = fail("--timeout=1");
    assert!(error.contains("warning: BrokerUnavailable: "), "{error}");
    assert!(error.contains("error: app is not ready after 1 s: BrokerUnavailable: "), "{error}");
}

#[test]
fn status_reports_a_broker_outage_until_it_ends() {
    let mut app = Fixture::start(None);

    app.broker.stop();
    wait_for_status(&app.site, |status| status.contains("(BrokerUnavailable)") && status.contains("WARNING"));
    app.broker.restart();
    wait_for_status(&app.site, |status| !status.contains("BrokerUnavailable"));
}
