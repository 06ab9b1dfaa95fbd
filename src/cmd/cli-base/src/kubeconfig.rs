//! Merges a cluster into a user's kubeconfig. Names are not unique: every Coracle cluster is called `coracle`, and
//! kubeadm's user is `kubernetes-admin` too.

use std::{fs, io, path::Path};

use fs_utils::files;
use yaml::{Mapping, Value};

use crate::{
    CliError,
    cluster::{invalid, user_kubeconfig},
};

const LISTS: [&str; 3] = ["clusters", "users", "contexts"];
const BOOLEAN_FIELDS: [&str; 4] = ["colors", "disable-compression", "insecure-skip-tls-verify", "provideClusterInfo"];

/// The treatment of a different cluster that has the name of the new one.
#[derive(Clone, Copy, PartialEq)]
pub enum OtherCluster {
    /// The new cluster takes over the name.
    Replace,
    /// The new cluster gets a numbered name.
    Keep,
}

/// Merges the kubeconfig at `source` into the user's and makes it the current context. The user's other entries are
/// preserved, and a file that does not parse is left untouched.
pub fn merge(source: &Path) -> Result<(), CliError> {
    let new = fs_utils::text::read(source).map_err(CliError::file(source))?;
    let new = yaml::from_str(&new).map_err(|error| invalid(source, error))?;
    merge_into(&user_kubeconfig()?, new, OtherCluster::Replace).map(drop)
}

/// Merges `new` into the file `target`, and returns the name of its current context. A file that does not parse is left
/// untouched.
///
/// # Errors
/// Fails if the file is invalid, or cannot be read or written.
pub fn merge_into(target: &Path, new: Value, other: OtherCluster) -> Result<String, CliError> {
    // The file is replaced by a rename, which must not replace a symlink to it.
    let target = &fs::canonicalize(target).unwrap_or_else(|_| target.to_owned());
    let existing = match fs_utils::text::read(target) {
        Ok(text) => yaml::from_str(&text).map_err(|error| invalid(target, error))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Value::Null,
        Err(error) => return Err(CliError::file(target)(error)),
    };
    let mut merged =
        merged(existing, new, other).ok_or_else(|| invalid(target, "not a kubeconfig; the file was left unchanged"))?;
    resolve_booleans(&mut merged);

    let text = yaml::to_string(&merged).map_err(|error| invalid(target, error))?;
    let created = target.parent().map_or(Ok(()), files::create_private_dir);
    created.and_then(|()| files::write_private(target, text.as_bytes())).map_err(CliError::file(target))?;
    Ok(merged["current-context"].as_str().unwrap_or_default().to_owned())
}

/// Finds the entry `name` in one of the lists of a kubeconfig.
pub fn entry<'a>(kubeconfig: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    kubeconfig.get(list)?.as_sequence()?.iter().find(|entry| entry.get("name").and_then(Value::as_str) == Some(name))
}

/// Converts `yes`, `off` and the like in boolean fields. They are parsed as strings, and would be written with quotes.
fn resolve_booleans(value: &mut Value) {
    match value {
        Value::Sequence(items) => items.iter_mut().for_each(resolve_booleans),
        Value::Mapping(fields) => {
            for (key, field) in fields.iter_mut() {
                let is_boolean = key.as_str().is_some_and(|key| BOOLEAN_FIELDS.contains(&key));
                match field.as_str().and_then(yaml::yaml_1_1_bool) {
                    Some(boolean) if is_boolean => *field = Value::Bool(boolean),
                    _ => resolve_booleans(field),
                }
            }
        }
        _ => {}
    }
}

/// Returns `existing` with the entries of `new` added or replaced, or `None` if it is not a kubeconfig.
fn merged(mut existing: Value, mut new: Value, other: OtherCluster) -> Option<Value> {
    if existing.is_null() {
        return Some(new);
    }
    if !existing.is_mapping() || !LISTS.iter().all(|list| existing[list].is_null() || existing[list].is_sequence()) {
        return None;
    }

    if other == OtherCluster::Keep {
        new = first_free(&new, &["clusters", "contexts"], |new| !replaces_other_cluster(&existing, new));
    }
    new = first_free(&new, &["users"], |new| !replaces_other_user(&existing, new));

    let root = existing.as_mapping_mut()?;
    for list in LISTS {
        let mut entries = root.get(list).and_then(Value::as_sequence).cloned().unwrap_or_default();
        for mut added in entries_of(&new, list).cloned() {
            let replaced = entries.iter().position(|entry| entry["name"] == added["name"]).map(|at| entries.remove(at));
            if other == OtherCluster::Keep
                && let Some(namespace) = replaced.as_ref().and_then(|entry| entry["context"].get("namespace"))
                && let Some(context) = context_of(&mut added)
            {
                context.entry("namespace".into()).or_insert_with(|| namespace.clone());
            }
            entries.push(added);
        }
        root.insert(list.into(), entries.into());
    }

    if let Some(context) = new.get("current-context") {
        root.insert("current-context".into(), context.clone());
    }
    Some(existing)
}

/// Returns the first free one of `new` itself and its copies with `-2`, `-3` and so on after the names in `lists`.
fn first_free(new: &Value, lists: &[&str], is_free: impl Fn(&Value) -> bool) -> Value {
    let numbered = (2..).map(|number: u64| with_suffix(new.clone(), lists, &format!("-{number}")));
    [new.clone()].into_iter().chain(numbered).find(is_free).expect("a file has finitely many names")
}

/// Appends `suffix` to the names in `lists`, and to the references to them.
fn with_suffix(mut kubeconfig: Value, lists: &[&str], suffix: &str) -> Value {
    let append = |name: Option<&mut Value>| {
        if let Some(Value::String(name)) = name {
            name.push_str(suffix);
        }
    };

    for list in lists {
        for entry in entries_of_mut(&mut kubeconfig, list) {
            append(entry.get_mut("name"));
        }
        if *list == "contexts" {
            append(kubeconfig.get_mut("current-context"));
            continue;
        }
        for context in entries_of_mut(&mut kubeconfig, "contexts").filter_map(context_of) {
            append(context.get_mut(list.trim_end_matches('s')));
        }
    }
    kubeconfig
}

fn replaces_other_cluster(existing: &Value, new: &Value) -> bool {
    let clusters = replaced(existing, new, "clusters").map(|cluster| &cluster["name"]);
    let of_contexts = replaced(existing, new, "contexts").map(|context| &context["context"]["cluster"]);
    clusters.chain(of_contexts).any(|name| !is_same_cluster(existing, name, new))
}

/// Whether `new` replaces a user that no context has, or that the context of another cluster still needs.
fn replaces_other_user(existing: &Value, new: &Value) -> bool {
    replaced(existing, new, "users").any(|user| {
        let mut contexts =
            entries_of(existing, "contexts").filter(|context| context["context"]["user"] == user["name"]).peekable();
        contexts.peek().is_none()
            || contexts.any(|context| {
                let cluster = &context["context"]["cluster"];
                !has_entry(new, "clusters", cluster) && !is_same_cluster(existing, cluster, new)
            })
    })
}

/// Whether the existing cluster `name` is the new one: it has the same CA, or the same name and URL as after a CA
/// rotation or a reinstallation.
fn is_same_cluster(existing: &Value, name: &Value, new: &Value) -> bool {
    let Some(old) = name.as_str().and_then(|name| entry(existing, "clusters", name)) else { return false };
    entries_of(new, "clusters").any(|new| {
        let shares = |field: &str| !old["cluster"][field].is_null() && old["cluster"][field] == new["cluster"][field];
        shares("certificate-authority-data") || (shares("server") && old["name"] == new["name"])
    })
}

/// Iterates over the existing entries of `list` whose names `new` has too.
fn replaced<'a>(existing: &'a Value, new: &'a Value, list: &'a str) -> impl Iterator<Item = &'a Value> {
    entries_of(existing, list).filter(move |entry| has_entry(new, list, &entry["name"]))
}

fn has_entry(kubeconfig: &Value, list: &str, name: &Value) -> bool {
    name.as_str().is_some_and(|name| entry(kubeconfig, list, name).is_some())
}

fn entries_of<'a>(kubeconfig: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    kubeconfig.get(list).and_then(Value::as_sequence).into_iter().flatten()
}

fn entries_of_mut<'a>(kubeconfig: &'a mut Value, list: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    kubeconfig.get_mut(list).and_then(Value::as_sequence_mut).into_iter().flatten()
}

fn context_of(entry: &mut Value) -> Option<&mut Mapping> {
    entry.get_mut("context")?.as_mapping_mut()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn yaml(text: &str) -> Value {
        yaml::from_str(text).expect("YAML")
    }

    /// Returns a kubeconfig whose token is the name of its CA.
    fn kubeconfig(name: &str, server: &str, ca: &str) -> Value {
        yaml(&format!(
            "{{clusters: [{{name: {name}, cluster: {{server: {server}, certificate-authority-data: {ca}}}}}], \
             users: [{{name: admin, user: {{token: {ca}}}}}], current-context: {name}, \
             contexts: [{{name: {name}, context: {{cluster: {name}, user: admin}}}}]}}"
        ))
    }

    /// Returns `NAME SERVER TOKEN` of each context.
    fn resolve(kubeconfig: &Value) -> Vec<String> {
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let resolve = |context: &Value| {
            let find = |list, key: &str| &entry(kubeconfig, list, &text(&context["context"][key])).expect(key)[key];
            [&context["name"], &find("clusters", "cluster")["server"], &find("users", "user")["token"]]
                .map(text)
                .join(" ")
        };
        entries_of(kubeconfig, "contexts").map(resolve).collect()
    }

    #[test]
    fn merge_preserves_the_types_that_kubectl_reads() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("config");
        fs::write(&file, "clusters: [{name: 'no', cluster: {insecure-skip-tls-verify: yes}}]").expect("write file");

        merge_into(&file, kubeconfig("coracle", "new", "x"), OtherCluster::Replace).expect("merge");
        let text = fs::read_to_string(file).expect("read file");
        assert!(text.contains("name: 'no'\n") && text.contains("insecure-skip-tls-verify: true\n"), "{text}");
    }

    #[test]
    fn merge_preserves_other_entries_and_replaces_ours() {
        let mut existing = kubeconfig("coracle", "old", "x");
        existing["clusters"].as_sequence_mut().expect("a list").push(yaml("{name: a}"));
        existing["preferences"] = yaml("{x: 1}");

        let merged = merged(existing, kubeconfig("coracle", "new", "y"), OtherCluster::Replace).expect("a kubeconfig");
        assert_eq!(resolve(&merged), ["coracle new y"]);
        assert_eq!(merged["clusters"][0], yaml("{name: a}"));
        assert_eq!(merged["users"], yaml("[{name: admin, user: {token: y}}]"));
        assert_eq!(merged["preferences"], yaml("{x: 1}"));
    }

    #[test]
    fn user_of_another_cluster_keeps_its_credentials() {
        for other in [OtherCluster::Replace, OtherCluster::Keep] {
            let new = kubeconfig("coracle", "host", "y");
            let once = merged(kubeconfig("kubeadm", "host", "x"), new.clone(), other).expect("a kubeconfig");
            assert_eq!(resolve(&once), ["kubeadm host x", "coracle host y"]);
            assert_eq!(merged(once.clone(), new, other), Some(once));
        }
    }

    #[test]
    fn other_cluster_of_the_same_name_is_kept() {
        let new = kubeconfig("coracle", "host", "y");
        let once = merged(kubeconfig("coracle", "remote", "x"), new.clone(), OtherCluster::Keep).expect("a kubeconfig");
        assert_eq!(resolve(&once), ["coracle remote x", "coracle-2 host y"]);
        assert_eq!(once["current-context"], "coracle-2");
        assert_eq!(merged(once.clone(), new, OtherCluster::Keep), Some(once));
    }

    #[test]
    fn same_cluster_is_updated_and_keeps_its_namespace() {
        for (server, ca) in [("moved", "x"), ("host", "rotated")] {
            let mut existing = kubeconfig("coracle", "host", "x");
            existing["contexts"][0]["context"]["namespace"] = "dev".into();

            let merged = merged(existing, kubeconfig("coracle", server, ca), OtherCluster::Keep).expect("a kubeconfig");
            assert_eq!(resolve(&merged), [format!("coracle {server} {ca}")]);
            assert_eq!(merged["contexts"][0]["context"]["namespace"], "dev");
        }
    }

    #[test]
    fn file_that_is_not_a_kubeconfig_is_not_merged() {
        for existing in ["[1]", "text", "{users: {a: b}}"] {
            assert!(merged(yaml(existing), yaml("{}"), OtherCluster::Replace).is_none(), "{existing}");
        }
    }

    #[test]
    fn symlink_to_the_kubeconfig_is_preserved() {
        let dir = tempfile::tempdir().expect("create directory");
        let link = dir.path().join("config");
        fs::write(dir.path().join("dotfile"), "# empty\n").expect("write file");
        std::os::unix::fs::symlink("dotfile", &link).expect("create symlink");

        merge_into(&link, kubeconfig("coracle", "host", "x"), OtherCluster::Keep).expect("merge");
        assert!(link.is_symlink());
        assert_eq!(resolve(&yaml(&fs::read_to_string(link).expect("read file"))), ["coracle host x"]);
    }
}
