use crate::{AllowedHosts, App, EventSource, Executor, FileMount, RouteTarget, Source, Variable};

const V2: &str = r#"spin_manifest_version = 2
[application]
name = "shop"
authors = ["A"]

[variables]
host = { default = "api.test" }

[[trigger.http]]
route = "/..."
component = "web"

[[trigger.http]]
route = { private = true }
component = { source = "cgi.wasm" }
executor = { type = "wagi", argv = "cgi" }

[component.web]
source = "web.wasm"
files = ["static/*", { source = "a", destination = "/b" }]
allowed_outbound_hosts = ["https://{{ host }}"]
key_value_stores = ["default"]
build = { command = "make", watch = ["src/**"] }
"#;

const V1: &str = r#"spin_manifest_version = "1"
name = "shop"
version = "1.0.0"
trigger = { type = "http", base = "/v1" }

[[component]]
id = "web"
source = "web.wasm"
allowed_http_hosts = ["api.test:8080"]
config = { greeting = "hi" }
[component.trigger]
route = "/hello"
"#;

#[test]
fn version_2_is_parsed_with_inline_components() {
    let app = App::from_manifest(V2).expect("a valid manifest");
    assert_eq!(app.variables["host"], Variable { default: Some("api.test".into()), secret: false });
    assert_eq!(app.router.route("/a").expect("a match").target(), &RouteTarget::Component("web".into()));

    let web = app.component("web").expect("a component");
    assert_eq!(web.source, Source::Path("web.wasm".into()));
    assert_eq!(web.files[1], FileMount::Placement { source: "a".into(), destination: "/b".into() });
    assert_eq!(web.build.as_ref().expect("a build table").commands, ["make"]);

    let inline = app.component("http-trigger2-component").expect("a component");
    assert_eq!(inline.executor, Executor::Wagi { entrypoint: "_start".into(), argv: "cgi".into() });
}

#[test]
fn version_1_keeps_its_base_and_outbound_defaults() {
    let app = App::from_manifest(V1).expect("a valid manifest");
    assert!(app.router.route("/v1/hello").is_some() && app.router.route("/hello").is_none());
    assert_eq!(app.components[0].variables["greeting"], "hi");

    let hosts = AllowedHosts::parse(&app.components[0].allowed_outbound_hosts).expect("valid rules");
    assert!(hosts.allows_url("https", "api.test", 8080) && hosts.allows_url("redis", "cache", 6379));
    assert!(!hosts.allows_url("https", "api.test", 443));
}

#[test]
fn errors_name_the_fault() {
    for (manifest, from, to, message) in [
        (V2, "version = 2", "version = 3", "spin_manifest_version must be 2 or \"1\""),
        (V2, "name = \"shop\"", "name = shop", "line 3 of the manifest: "),
        (V2, "key_value_stores", "key_value_store", "line 22 of the manifest: unknown field `key_value_store`"),
        (V2, "[[trigger.http]]\nroute = \"/...\"", "[[trigger.sqs]]", "trigger type \"sqs\""),
        (V2, "[[trigger.http]]\nroute = \"/...\"", "[[trigger.redis]]\nchannel = \"a\"", "missing field `address`"),
        (V2, "http]]\nroute = \"/...\"", "cron]]\ncron_expression = '61 * * * *'", "invalid cron expression \"61 *"),
        (V2, "component = \"web\"", "component = \"wbe\"", "route \"/...\": component \"wbe\" is not defined"),
        (V2, "component = \"web\"", "", "exactly one of `component` and `static_response`"),
        (V2, "component = \"web\"", "static_response = { status_code = 7 }", "status_code 7"),
        (V2, "private = true", "private = false", "a public route is a path"),
        (V2, "\"web.wasm\"", "{ url = \"https://a.test/w\" }", "`source` is a path, { url, digest }"),
        (V2, "build =", "dependencies.'a:b'.url = 'u'\nbuild =", "dependency \"a:b\": set exactly one of"),
        (V2, "build =", "dependencies.'a:b'.component = 'c'\nbuild =", "component \"c\" is not defined"),
        (V2, "{{ host }}", "{{ hots }}", "variable \"hots\" is not declared"),
        (V2, "https://{{ host }}", "api.test", "expected SCHEME://HOST[:PORT]"),
        (V2, "default = \"api.test\"", "secret = true", "exactly one of `required = true` and `default`"),
        (V1, "type = \"http\"", "type = \"sqs\"", "trigger type \"sqs\""),
        (V1, "id = \"web\"", "", "needs an `id`"),
        (V1, "base = \"/v1\"", "base = 1", "key \"base\": expected a path"),
        (V2, "[variables]", "trigger.http.base = []\n[variables]", "key \"base\": expected a path"),
    ] {
        let error = App::from_manifest(&manifest.replace(from, to)).expect_err(to).to_string();
        assert!(error.contains(message) && !error.contains('\n'), "{error}");
    }
}

#[test]
fn number_of_components_is_limited() {
    let with_extra = |count: usize| {
        let extra: String = (0..count).map(|index| format!("[component.c{index}]\nsource = 'c.wasm'\n")).collect();
        App::from_manifest(&format!("{V2}{extra}")).map(|app| app.components.len())
    };
    assert_eq!((with_extra(254), with_extra(255)), (Ok(256), Err(crate::AppError::TooManyComponents)));
}

const EVENTS: &str = r#"spin_manifest_version = 2
application.name = "sensors"
application.trigger.mqtt = { address = "mqtt://broker", username = "u", password = "p", keep_alive_interval = "30" }
application.trigger.redis.address = "redis://default"
trigger.mqtt = [{ id = "m", component = "a", topic = "t/#", qos = "1" }]
trigger.redis = [{ component = "a", channel = "x" }, { component = "a", channel = "y", address = "redis://other" }]
trigger.cron = [{ component = { source = "c.wasm" }, cron_expression = "1/2 * * * * *" }]
trigger.http = [
  { route = "/1", component = "a", executor = { type = "wagi", argv = "one" } },
  { route = "/2", component = "a", executor = { type = "wagi", argv = "two" } },
]
component.a = { source = "a.wasm", ai_models = ["llama2-chat"] }
"#;

#[test]
fn trigger_overrides_the_settings_of_its_application() {
    let app = App::from_manifest(EVENTS).expect("a valid manifest");

    let redis = |address: &str, channel: &str| EventSource::Redis { address: address.into(), channel: channel.into() };
    assert_eq!(app.event_triggers[2].source, redis("redis://default", "x"));
    assert_eq!(app.event_triggers[3].source, redis("redis://other", "y"));
}

#[test]
fn triggers_and_executors_survive_locking() {
    let mut app = App::from_manifest(EVENTS).expect("a valid manifest");
    app.components.iter_mut().for_each(|component| component.source = Source::Digest("sha256:0".into()));

    assert_eq!(app.route_executors["/1"], Executor::Wagi { entrypoint: "_start".into(), argv: "one".into() });
    assert_eq!(App::from_locked(&app.to_locked().expect("it has digests")), Ok(app));
}

mod fuzz {
    use fuzzer::Fuzzer;

    use super::*;

    #[test]
    fn spin_manifest_with_triggers() {
        Fuzzer::new("spin_manifest_with_triggers", [EVENTS, V1, V2].map(|seed| seed.as_bytes().to_vec()).to_vec()).run(
            |input| App::from_manifest(&String::from_utf8_lossy(input)).map(drop).map_err(|error| error.to_string()),
        );
    }
}
