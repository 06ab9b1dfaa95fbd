use std::{fs, os::unix::fs::symlink};

use super::*;
use crate::{SpinContext, testing::TestContainer};

const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

fn configure(container: &TestContainer) -> Result<Arc<Config>, ConfigError> {
    Config::configure(&container.context(), &container.dyn_host()).map(Arc::new)
}

fn write(container: &TestContainer, path: &str, content: impl AsRef<[u8]>) {
    fs::write(container.host.path(path), content).expect("write file");
}

fn get(config: &Config, key: &str) -> Option<String> {
    config.get(key).expect("read value")
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn spin(app_variables: &[(&str, Option<&str>)], variables: &[(&str, &str)]) -> SpinContext {
    SpinContext {
        app_variables: app_variables.iter().map(|&(name, default)| (name.into(), default.map(Into::into))).collect(),
        variables: pairs(variables).into_iter().collect(),
        ..Default::default()
    }
}

#[test]
fn files_override_the_environment_and_later_directories_override_earlier_ones() {
    let container = TestContainer::new().volume("/etc/config/z", true).volume("/etc/config", true);
    let container = container.env("a", "env").env("b", "env").env("c", "env");
    write(&container, "/etc/config/b", "map");
    write(&container, "/etc/config/c", "map");
    write(&container, "/etc/config/z/c", "secret");
    let config = configure(&container).expect("valid config");

    let expected = pairs(&[("a", "env"), ("b", "map"), ("c", "secret")]);
    assert_eq!(config.get_all().expect("read values"), expected);
    for (key, value) in expected {
        assert_eq!(get(&config, &key), Some(value));
    }
    assert_eq!(get(&config, "z"), None);
}

#[test]
fn updated_config_map_is_visible_at_once() {
    let container = TestContainer::new().volume("/etc/config", true);
    let dir = container.host.path("/etc/config");
    symlink("..data/colour", dir.join("colour")).expect("create symlink");
    let config = configure(&container).expect("valid config");

    for colour in ["green", "blue"] {
        fs::create_dir(dir.join(format!("..{colour}"))).expect("create dir");
        fs::write(dir.join(format!("..{colour}/colour")), colour).expect("write file");
        symlink(format!("..{colour}"), dir.join("..data_tmp")).expect("create symlink");
        fs::rename(dir.join("..data_tmp"), dir.join("..data")).expect("switch symlink");

        assert_eq!(get(&config, "colour").as_deref(), Some(colour));
        assert_eq!(config.get_all().expect("read values"), pairs(&[("colour", colour)]));
    }
}

#[test]
fn files_outside_the_config_directories_are_not_keys() {
    let container = TestContainer::new().volume("/etc/config", false).volume(TOKEN_DIR, true);
    let token = format!("{TOKEN_DIR}/token");
    write(&container, &token, "secret");
    symlink(container.host.path(&token), container.host.path("/etc/config/absolute")).expect("create symlink");
    symlink(format!("../..{token}"), container.host.path("/etc/config/relative")).expect("create symlink");
    let config = configure(&container).expect("valid config");

    for key in ["token", "absolute", "relative", &token, &format!("../..{token}"), "", ".", ".."] {
        assert_eq!(get(&config, key), None, "{key}");
    }
    assert_eq!(config.get_all().expect("read values"), []);
}

#[test]
fn file_mounted_below_the_default_directory_does_not_hide_other_keys() {
    let mut container = TestContainer::new().volume("/etc/config/app", true);
    write(&container, "/etc/config/app/a", "1");
    write(&container, "/etc/config/settings.yaml", "");
    container.volumes.push(crate::Volume { path: "/etc/config/settings.yaml".into(), read_only: true });

    assert_eq!(get(&configure(&container).expect("valid config"), "a").as_deref(), Some("1"));
}

#[test]
fn annotation_replaces_the_default_directories() {
    let container = TestContainer::new().volume("/etc/config", true).volume("/settings", true);
    write(&container, "/etc/config/a", "1");
    write(&container, "/settings/b", "2");

    let container = container.annotation("coracle.dev/config-dirs", "/settings");
    assert_eq!(configure(&container).expect("valid config").get_all().expect("read values"), pairs(&[("b", "2")]));

    let container = container.annotation("coracle.dev/config-dirs", "/settings, /missing");
    let error = configure(&container).err().expect("invalid config").to_string();
    assert!(error.contains(r#""/missing" is not on a volume"#), "{error}");
}

#[test]
fn binary_and_oversized_files_fail_only_their_own_key() {
    let container = TestContainer::new().volume("/etc/config", true);
    write(&container, "/etc/config/binary", [0xff]);
    write(&container, "/etc/config/large", "x".repeat(VALUE_BYTES_MAX + 1));
    write(&container, "/etc/config/text", "ok");
    let config = configure(&container).expect("valid config");

    let error = |key| config.get(key).expect_err(key).to_string();
    assert_eq!(error("binary"), "failed to read /etc/config/binary: it is not valid UTF-8");
    assert_eq!(error("large"), "failed to read /etc/config/large: it exceeds the limit of 1048576 bytes");
    assert_eq!(config.get_all().expect("read values"), pairs(&[("text", "ok")]));
}

#[test]
fn get_all_is_bounded_by_the_memory_limit() {
    let container = TestContainer::new().volume("/etc/config", true);
    write(&container, "/etc/config/large", "x".repeat(100_000));
    container.host.set_memory_limit(50_000);
    assert!(matches!(configure(&container).expect("valid config").get_all(), Err(Error::Memory(_))));
}

#[test]
fn spin_variable_comes_from_file_then_prefixed_env_then_env_then_default() {
    let declared = ["a", "b", "c", "d"].map(|name| (name, Some("default")));
    let container = TestContainer::new().spin(spin(&declared, &[("all", "{{a}} {{ b }} {{ c }} {{ d }}")]));
    let container = container.volume("/etc/config", true).env("SPIN_VARIABLE_A", "prefixed");
    let container = container.env("SPIN_VARIABLE_B", "prefixed").env("B", "plain").env("C", "{{ a }}");
    write(&container, "/etc/config/a", "file");

    let value = configure(&container).expect("valid config").variable("all").expect("defined");
    assert_eq!(value, "file prefixed {{ a }} default");
}

#[test]
fn spin_variable_reads_env_in_lower_case_only_for_a_secret() {
    let spin = spin(&[("a", None), ("b", None), ("c", Some("default"))], &[("all", "{{ a }} {{ b }} {{ c }}")]);
    let container = TestContainer::new().spin(spin).volume("/etc/secrets", true);
    let container = container.env("A", "upper").env("a", "secret").env("b", "secret").env("c", "plain");
    write(&container, "/etc/secrets/a", "secret");
    write(&container, "/etc/secrets/b", "secret");
    let config = configure(&container).expect("valid config");

    write(&container, "/etc/secrets/b", "rotated");
    assert_eq!(config.variable("all").expect("defined"), "upper secret default");
}

#[test]
fn spin_component_sees_only_its_own_variables() {
    let container = TestContainer::new().spin(spin(&[("password", None)], &[("mode", "fast")]));
    let config = configure(&container.env("SPIN_VARIABLE_PASSWORD", "secret")).expect("valid config");

    assert!(matches!(config.variable("password"), Err(Error::Undefined(_))));
    assert_eq!(get(&config, "SPIN_VARIABLE_PASSWORD"), None);
    assert_eq!(config.get_all().expect("read values"), pairs(&[("mode", "fast")]));
}

#[test]
fn invalid_spin_variables_fail_configuration() {
    for (spin, message) in [
        (spin(&[("api_key", None)], &[]), "set the environment variable SPIN_VARIABLE_API_KEY"),
        (spin(&[("key", None)], &[]), "--variable key=VALUE to `coracle run`, use `coracle secret set KEY`"),
        (spin(&[], &[("url", "{{ host }}")]), r#"invalid variable url: variable "host" is not declared"#),
        (spin(&[], &[("url", "{{ host")]), "unmatched"),
    ] {
        let error = configure(&TestContainer::new().spin(spin)).err().expect(message).to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn invalid_variable_names_are_rejected() {
    let config = configure(&TestContainer::new().env("A_1", "x")).expect("valid config");
    assert_eq!(config.variable("a_1").expect("defined"), "x");
    for name in ["", "A_1", "1a", "_a", "a_", "a__b", "a-b"] {
        assert!(matches!(config.variable(name), Err(Error::InvalidName(_))), "{name}");
    }
}

#[test]
fn template_expansion_is_bounded() {
    let container = TestContainer::new().spin(spin(&[("a", Some(&"x".repeat(2048)))], &[("b", &"{{a}}".repeat(1024))]));
    assert!(matches!(configure(&container).expect("valid config").variable("b"), Err(Error::TemplateTooLarge)));
}

#[test]
fn application_template_is_resolved() {
    let container = TestContainer::new().spin(spin(&[("host", None)], &[])).env("SPIN_VARIABLE_HOST", "db");
    let resolve = |template| resolve_template(template, &container.context(), container.host.clone());

    assert_eq!(resolve("redis://{{ host }}:6379").expect("resolved"), "redis://db:6379");
    assert!(resolve("{{ other }}").expect_err("undeclared").to_string().contains("not declared"));
}
