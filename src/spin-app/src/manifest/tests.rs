use crate::{AllowedHosts, App, Executor, FileMount, RouteTarget, Source, Variable};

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
        (V2, "[[trigger.http]]\nroute = \"/...\"", "[[trigger.redis]]\nchannel = \"a\"", "trigger type \"redis\""),
        (V2, "component = \"web\"", "component = \"wbe\"", "route \"/...\": component \"wbe\" is not defined"),
        (V2, "component = \"web\"", "", "exactly one of `component` and `static_response`"),
        (V2, "component = \"web\"", "static_response = { status_code = 7 }", "status_code 7"),
        (V2, "private = true", "private = false", "a public route is a path"),
        (V2, "\"web.wasm\"", "{ url = \"https://a.test/w\", digest = \"d\" }", "its source from https://a.test/w"),
        (V2, "\"web.wasm\"", "{ package = \"a:b\", version = \"1\" }", "its source from a:b"),
        (V2, "build =", "dependencies = { \"a:b\" = \"1\" }\nbuild =", "not composed into it (a:b)"),
        (V2, "{{ host }}", "{{ hots }}", "variable \"hots\" is not declared"),
        (V2, "https://{{ host }}", "api.test", "expected SCHEME://HOST[:PORT]"),
        (V2, "default = \"api.test\"", "secret = true", "exactly one of `required = true` and `default`"),
        (V1, "type = \"http\"", "type = \"redis\"", "trigger type \"redis\""),
        (V1, "id = \"web\"", "", "needs an `id`"),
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
