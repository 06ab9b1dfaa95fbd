//! Tests of parsing and of environments.

use std::fs;

use super::*;

fn read(content: impl AsRef<[u8]>, environment: Option<&str>) -> Result<ProjectFile, Error> {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join(FILE_NAME), content).unwrap();
    ProjectFile::read(&dir.join(FILE_NAME), environment)
}

fn assert_error(content: &str, expected_line: usize, expected: &str) {
    match read(content, None) {
        Err(Error::Syntax { line, reason, .. }) => {
            assert!(reason.contains(expected), "{content}: {reason}");
            assert_eq!(line, expected_line, "{content}: {reason}");
        }
        other => panic!("{content}: {other:?}"),
    }
}

#[test]
fn unknown_key_is_reported_with_its_line_and_the_nearest_key() {
    assert_error("name = 'a'\nreplica = 2", 2, "unknown key `replica`; the nearest valid key is `replicas`");
    assert_error("[resources]\n\nmemroy = '1Gi'", 3, "`memory`");
    assert_error("[autoscaling]\nmax = 2\nminimum = 1", 3, "`min`");
    assert_error("[environments.staging]\nhost = 'a.example'", 2, "`hosts`");
    assert_error("\n[[triggers]]\ntype = 'redis'\naddress = 'redis://a'\nchanel = 'a'", 2, "`channel`");
}

#[test]
fn misplaced_key_is_reported_with_its_table() {
    assert_error("dockerfile = 'Dockerfile'", 1, "move it into `[build]`");
    assert_error("[build]\nsecrets = ['A']", 2, "`secrets` is a top-level key");
}

#[test]
fn invalid_value_is_reported_in_an_environment_that_is_not_selected() {
    for (entry, expected) in [
        ("name = 'Shop'", "invalid name"),
        ("hosts = ['https://shop.example']", "invalid host"),
        ("health = 'healthz'", "starts with /"),
        ("replicas = 0", "nonzero"),
        ("resources.memory = '128MB'", "128Mi"),
        ("resources.memory = 128", "128Mi"),
        ("resources.cpu = '-1'", "500m"),
        ("secrets = ['A B']", "invalid secret name"),
        ("env.VERSION = 1.10", "quote the value"),
        ("volumes.data.path = 'data'", "absolute path"),
        ("autoscaling = { min = 3, max = 2 }", "exceeds"),
        ("autoscaling = { min = 0, max = 2, cpu_percent = 50 }", "requests_per_second"),
        ("triggers = [{ type = 'command' }]", "needs no trigger"),
        (r#"migrations = "db\next""#, "single quotes"),
        (r#"migrations = "db\migrations""#, "single quotes"),
    ] {
        assert_error(&format!("[environments.staging]\n{entry}"), 2, expected);
    }
    assert!(read("triggers = [{ type = 'cron', cron_expression = '* *' }]", None).is_err());
}

#[test]
fn encodings_and_separators_of_windows_give_the_same_settings() {
    let settings = |content: &[u8]| format!("{:?}", read(content, None).unwrap().settings);
    let unix = "migrations = 'db/sql'\n[env]\nTEXT = '''\na\nb'''\n";
    let windows = format!("\u{feff}{}", unix.replace('\n', "\r\n").replace('/', "\\"));
    let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));

    assert_eq!(settings(windows.as_bytes()), settings(unix.as_bytes()));
    assert_eq!(settings(&utf16), settings(unix.as_bytes()));
}

#[test]
fn environment_is_another_app() {
    let content = "[environments]\nstaging = {}\ntest = { namespace = 'test' }\nlive = { name = 'store' }";
    let name = |environment| read(content, environment).unwrap().name.unwrap();

    assert_eq!(
        [None, Some("staging"), Some("test"), Some("live")].map(name),
        ["shop", "shop-staging", "shop", "store"]
    );
    assert!(read(content, Some("stage")).unwrap_err().to_string().contains("it defines live, staging, test"));
}

#[test]
fn environments_on_the_same_app_are_rejected() {
    assert_error("[environments]\na.namespace = 'x'\nb.namespace = 'x'", 3, "the same app as environment a");
    assert_error("[environments.a]\nnamespace = 'default'", 1, "the same app as the top level");
    assert_error("[environments]\na = {}\nb.name = 'shop-a'", 3, "the same app as environment a");
}

#[test]
fn environment_merges_maps_and_inherits_no_address() {
    let content = "
        hosts = ['shop.example']
        autoscaling.max = 5
        env = { A = 'top', B = 'top' }
        environments.staging = { replicas = 1, env.B = 2 }
    ";
    let settings = read(content, Some("staging")).unwrap().settings;

    assert_eq!(Vec::from_iter(settings.env.values().map(|value| value.0.as_str())), ["top", "2"]);
    assert!(settings.hosts.is_empty());
    assert!(settings.autoscaling.is_none());
}
