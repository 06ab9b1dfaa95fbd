//! Precedence and Azure's protocol, with scripted responses. The end-to-end tests use a real Vault.

use spin_app::{App, RuntimeConfig};

use crate::{Capability, ConfigError, SpinContext, config::Config, testing::TestContainer};

const AZURE: &str = "[[config_provider]]
    type = 'azure_key_vault'
    vault_url = 'https://shop.vault.azure.net/'
    tenant_id = 'tenant'
    client_id = 'client'";

/// Returns a container whose component has the variables `key` and `api_key`, both with the default `default`.
fn container(runtime_config: &str) -> TestContainer {
    let manifest = "spin_manifest_version = 2\napplication.name = 'app'\n\
                    trigger.http = [{ route = '/', component = { source = 'a' } }]";
    let app = App::from_manifest(manifest).expect("a valid manifest");
    let names = ["key", "api_key"];
    TestContainer::new().spin(SpinContext {
        app_variables: names.map(|name| (name.to_owned(), Some("default".to_owned()))).into(),
        variables: names.map(|name| (name.to_owned(), format!("{{{{ {name} }}}}"))).into(),
        runtime_config: RuntimeConfig::parse(runtime_config, &app).expect("a valid file"),
        ..SpinContext::default()
    })
}

fn configure(container: &TestContainer) -> Result<Config, ConfigError> {
    Config::configure(&container.context(), &container.dyn_host())
}

fn get(config: &Config, name: &str) -> String {
    config.variable(name).unwrap_or_else(|error| error.to_string())
}

#[test]
fn providers_precede_the_environment_in_their_order() {
    let providers = "variables_provider = [
        { type = 'env', prefix = 'SHOP' },
        { type = 'static', values = { key = 'static', api_key = 'static' } },
    ]";
    let container = container(providers).env("SHOP_KEY", "prefixed").env("SPIN_VARIABLE_API_KEY", "standard");
    let config = configure(&container).expect("valid config");

    assert_eq!([get(&config, "key"), get(&config, "api_key")], ["prefixed", "static"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn azure_token_is_reused_until_the_vault_rejects_it() {
    let container = container(AZURE).env("AZURE_CLIENT_SECRET", "a&b");
    let config = configure(&container).expect("valid config");
    container.host.responses.lock().extend([
        (200, r#"{"access_token": "first"}"#),
        (200, r#"{"value": "one"}"#),
        (404, "{}"),
        (401, "{}"),
        (200, r#"{"access_token": "second"}"#),
        (200, r#"{"value": "two"}"#),
    ]);

    assert_eq!(["key", "key", "api_key", "key"].map(|name| get(&config, name)), ["one", "default", "default", "two"]);

    let requests = container.host.requests.lock();
    assert_eq!(requests[0].uri(), "https://login.microsoftonline.com/tenant/oauth2/v2.0/token");
    assert_eq!(
        requests[0].body(),
        "grant_type=client_credentials&client_id=client&client_secret=a%26b&scope=https%3A%2F%2Fvault.azure.net%2F.default"
    );
    assert_eq!(requests[1].uri(), "https://shop.vault.azure.net/secrets/key?api-version=7.4");
    let tokens = [1, 2, 3, 5].map(|index| &requests[index].headers()["authorization"]);
    assert_eq!(tokens, ["Bearer first", "Bearer first", "Bearer first", "Bearer second"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_provider_does_not_fall_back_to_the_default() {
    let container = container(AZURE).env("AZURE_CLIENT_SECRET", "wrong");
    let config = configure(&container).expect("valid config");
    container.host.responses.lock().push_back((401, r#"{"error_description": "Invalid client\r\nsecret"}"#));

    let prefix = "failed to read variable \"key\" from Azure Key Vault: failed to get a token";
    assert_eq!(get(&config, "key"), format!("{prefix}: 401 Unauthorized: Invalid client secret"));
    assert_eq!(get(&config, "key"), format!("{prefix}: connection refused"));
}

#[test]
fn unusable_provider_fails_configuration() {
    let plain_http = format!("{AZURE}\nclient_secret = 's'").replace("https", "http");
    for (runtime_config, message) in [
        (AZURE, "set client_secret or the environment variable AZURE_CLIENT_SECRET"),
        (&plain_http, "vault_url is not an https URL"),
        (
            "config_provider = [{ type = 'vault', url = 'vault:8200', token = 't', mount = 'm' }]",
            "url is not an http or https URL",
        ),
    ] {
        let error = configure(&container(runtime_config)).err().expect(message).to_string();
        assert!(error.contains(message), "{error}");
    }
}
