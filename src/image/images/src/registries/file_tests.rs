//! Parsing of `registries.yaml`.

use std::path::Path;

use component_base::errors::error_chain;

use super::{
    Credentials,
    file::{FileError, RegistriesFile},
};

pub const MERGES: &str = "
configs:
  a.test: &insecure {tls: {insecure_skip_verify: yes}}
  b.test: &login {auth: {username: 007, password: 1.50}, tls: {insecure_skip_verify: Off}}
  c.test: {<<: [*insecure, *login], auth: {username: own}}
mirrors: {a.test: {endpoint: [first.test]}}
mirrors: {b.test: {endpoint: ['HTTP://second.test//v2/x/'], rewrite: {'^a/(.*)': 'b/$1'}}}
---
";

fn parse(text: &str) -> Result<RegistriesFile, FileError> {
    RegistriesFile::parse(text, Path::new("/etc/coracle"))
}

fn basic(username: &str, password: &str) -> Credentials {
    Credentials::Basic { username: username.to_owned(), password: password.to_owned() }
}

#[test]
fn empty_files_and_keys_without_values_are_valid() {
    for text in ["", "# nothing\n", "mirrors:\nconfigs:\n", "mirrors:\n  '*':\nconfigs:\n  a.test:\n    tls:\n"] {
        let file = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert!(file.warnings.0.is_empty(), "{text}: {:?}", file.warnings);
    }
}

#[test]
fn config_is_found_by_any_spelling_of_its_host_or_else_the_wildcard() {
    let file = parse(
        "configs:
          https://index.docker.io/v2: {auth: {username: hub, password: 0123}}
          A.test: {auth: {auth: dTpw}, tls: {ca_file: ca.pem}}
          b.test:5000:
          '*': {tls: {insecure_skip_verify: true}}",
    )
    .unwrap();
    let config = |host| file.config(host).unwrap();

    assert_eq!(config("docker.io").credentials, Some(basic("hub", "0123")));
    assert_eq!(config("a.test:443").credentials, Some(basic("u", "p")));
    assert_eq!(config("a.test").tls.ca_files, [Path::new("/etc/coracle/ca.pem")]);
    assert_eq!(["b.test:5000", "b.test"].map(|host| config(host).tls.skip_verify), [false, true]);
}

#[test]
fn docker_hub_has_the_mirrors_of_its_name_and_the_config_of_its_api_host() {
    let file = parse(
        "mirrors: {docker.io: {endpoint: [name.test]}, registry-1.docker.io: {endpoint: [api.test]}}\n\
         configs: {docker.io: {auth: {username: name}}, registry-1.docker.io: {auth: {username: api}}}",
    )
    .unwrap();
    assert_eq!(file.mirror("docker.io").unwrap().endpoints[0].host, "name.test");
    assert_eq!(file.config("docker.io").unwrap().credentials, Some(basic("api", "")));
}

#[test]
fn merge_keys_repeated_sections_and_scalars_are_read_as_in_go() {
    let file = parse(MERGES).unwrap();
    let config = |host| file.config(host).unwrap();
    assert_eq!(["a.test", "b.test", "c.test"].map(|host| config(host).tls.skip_verify), [true, false, true]);
    assert_eq!(config("b.test").credentials, Some(basic("007", "1.50")));
    assert_eq!(config("c.test").credentials, Some(basic("own", "1.50")));

    assert_eq!(file.mirror("a.test").unwrap().endpoints[0].host, "first.test");
    let second = &file.mirror("b.test").unwrap().endpoints[0];
    assert_eq!((second.plain_http, second.path.as_str()), (Some(true), "/v2/x"));
    assert!(file.warnings.0.is_empty(), "{:?}", file.warnings);
}

#[test]
fn first_matching_rewrite_applies() {
    let text = "mirrors: {a.test: {endpoint: [m.test], rewrite: {'^team/(.*)': 'x/$1', '^(t.*)': 'y/${1}'}}}";
    let file = parse(text).unwrap();
    let rewritten = ["team/app", "tool", "app"].map(|name| file.mirror("a.test").unwrap().rewrite(name));
    assert_eq!(rewritten, ["x/app", "y/tool", "app"]);
}

#[test]
fn settings_without_effect_are_reported_without_revealing_credentials() {
    for (text, expected) in [
        ("mirror: {}", "ignoring mirror: unknown field"),
        ("{}\n---\nmirrors: {}", "only the first YAML document"),
        ("auths: {a.test: {username: u, password: secret}}", "move each entry"),
        ("mirrors: {a.test: {endpoints: [b.test]}}", "mirrors.a.test.endpoints: unknown field"),
        ("mirrors: {a.test: {endpoint: ['ftp://b.test']}}", "mirrors.a.test.endpoint[0]: expected"),
        ("mirrors: {a.test: {endpoint: ['u:secret']}}", "expected [http[s]://]HOST"),
        ("mirrors: {a.test: {endpoint: [b.test, b.test/v2]}}", "endpoint[1]: it is a duplicate"),
        ("mirrors: {a.test: {endpoint: ['https://u:secret@b.test']}}", "credentials belong under configs"),
        ("mirrors: {a.test: {endpoint: [b.test], rewrite: {'(': x}}}", "invalid regular expression"),
        ("mirrors: {a.test: {rewrite: {a: b}}}", "there are none"),
        ("mirrors: {'*.test': {}}", "the key must be"),
        ("configs: {'u:secret@a.test': {}}", "the key must be"),
        ("configs: {a.test/team: {}}", "the key must be"),
        ("configs: {a.test: {}, A.test: {}}", "the last one applies"),
        ("configs: {docker.io: {}, index.docker.io: {}}", "configs.docker.io applies to Docker Hub"),
        ("configs: {a.test: {auth: {'password:secret'}}}", "configs.a.test.auth.password: unknown field"),
        ("configs: {a.test: {auth: {auth: 'u:secret'}}}", "base64"),
        ("configs: {a.test: {auth: {password: secret}}}", "needs a username"),
        ("configs: {'*': {auth: {username: u, password: secret}}}", "needs a host"),
        ("configs: {a.test: {tls: {cert_file: a}}}", "must be set together"),
    ] {
        let file = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let warnings = Vec::from_iter(&file.warnings.0);
        assert!(matches!(warnings[..], [only] if only.contains(expected)), "{text}: {warnings:?}");
        assert!(!format!("{file:?}").contains("secret"), "{text}: {file:?}");
        assert!(file.configs().all(|(_, config)| config.credentials.is_none()), "{text}");
    }
}

#[test]
fn values_of_the_wrong_type_are_rejected_without_revealing_credentials() {
    for (text, expected) in [
        ("configs: {a.test: {auth: 'u:secret'}}", "configs.a.test.auth: expected a mapping at line 1"),
        ("configs: [secret]", "configs: expected a mapping"),
        ("configs: {a.test: {tls: {insecure_skip_verify: secret}}}", "expected a boolean"),
        ("mirrors: {a.test: {endpoint: 'https://u:secret@b.test'}}", "expected a sequence"),
        ("mirrors: {", "line 2"),
    ] {
        let error = parse(text).expect_err(text);
        assert!(!format!("{error:?}").contains("secret"), "{text}: {error:?}");
        assert!(error_chain(&error).contains(expected), "{text}: {error}");
    }
}
