//! Fuzz targets for request bodies and patches.

use bytes::Bytes;
use fuzzer::{Fuzzer, Outcome};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    Warnings,
    body::{self, Target},
    gojson,
    options::FieldValidation,
    patch::{self, JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH},
    protobuf,
};
use crate::{
    custom::JsonPath,
    managed_fields,
    resources::{Resource, Table},
    schemas,
};

/// A JSON tree of 3 MiB, the most that a patch can copy, takes up to 300 MiB.
const PATCH_MEMORY_MIB: usize = 768;

fn pods() -> Resource {
    Table::builtin().find("", "v1", "pods").expect("Pods are built in").as_ref().clone()
}

fn pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "a", "labels": {"a": "b"}, "finalizers": ["a/b", "a/c"], "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {
            "containers": [
                {"name": "a", "image": "a", "args": ["a"], "ports": [{"containerPort": 80, "protocol": "TCP"}],
                    "resources": {"limits": {"cpu": "1"}}, "readinessProbe": {"httpGet": {"port": "http"}}},
                {"name": "b", "image": "b", "env": [{"name": "A", "value": "a"}]},
            ],
            "volumes": [{"name": "a", "emptyDir": {}}],
    }})
}

/// Fuzzes patches of a Pod. Whatever the server would store must decode again.
fn fuzz_patches(name: &'static str, media: &str, seeds: &[Value]) {
    let (target, pod) = (Target::for_resource(&pods()), pod());
    let fuzzer =
        Fuzzer::new(name, seeds.iter().map(Value::to_string)).iterations(500).memory_limit_mib(PATCH_MEMORY_MIB);
    fuzzer.run(|input| {
        let input = Bytes::copy_from_slice(input);
        let patched = patch::apply_patch(&target, media, &input, &pod, FieldValidation::Warn, &Warnings::default());
        assert_decodable(&patched.map_err(|status| status.to_string())?)
    });
}

fn assert_decodable(object: &Value) -> Outcome {
    serde_json::from_str::<Value>(&object.to_string()).expect("the object decodes");
    Ok(())
}

#[test]
fn patch_json() {
    let seeds = [
        json!([{"op": "test", "path": "/metadata/name", "value": "a"}, {"op": "remove", "path": "/spec/containers/1"}]),
        json!([{"op": "copy", "from": "/spec", "path": "/spec/containers/-"}]),
        json!([{"op": "add", "path": "/a~1b", "value": {}}, {"op": "move", "from": "/spec", "path": "/a~1b/c"}]),
        json!([{"op": "replace", "path": "", "value": pod()}]),
    ];
    fuzz_patches("patch_json", JSON_PATCH, &seeds);
}

#[test]
fn patch_merge() {
    fuzz_patches(
        "patch_merge",
        MERGE_PATCH,
        &[pod(), json!({"metadata": {"labels": {"a": null}}, "spec": {"volumes": null}})],
    );
}

#[test]
fn patch_strategic() {
    let seeds = [
        pod(),
        json!({"metadata": {"labels": {"$patch": "replace", "c": "d"}, "$deleteFromPrimitiveList/finalizers": ["a/b"],
            "$setElementOrder/finalizers": ["a/d", "a/c"], "finalizers": ["a/d"]}}),
        json!({"spec": {"$setElementOrder/containers": [{"name": "c"}, {"name": "a"}],
            "containers": [{"name": "c"}, {"name": "a", "ports": [{"$patch": "replace"}]}, {"name": "b", "$patch": "delete"}],
            "volumes": [{"name": "a", "$retainKeys": ["name", "hostPath"], "hostPath": {"path": "/"}}]}}),
    ];
    fuzz_patches("patch_strategic", STRATEGIC_PATCH, &seeds);
}

/// The input is a configuration, and an update that another manager makes between two applies.
#[test]
fn patch_apply() {
    let (resource, now) = (pods(), Timestamp::UNIX_EPOCH);
    let target = Target::for_resource(&resource);
    let apply = |live: Option<&Value>, config: &Value, manager: &str, force: bool| {
        let applied = managed_fields::apply(&resource, None, live, config, manager, force, now);
        let mut applied = applied.map_err(|status| status.to_string())?;
        schemas::canonicalize(&target, &mut applied).map(|_| applied)
    };
    let live = apply(None, &pod(), "first", false).expect("a valid Pod");

    let seeds = [json!({"config": pod(), "update": live}).to_string()];
    Fuzzer::new("patch_apply", seeds).iterations(300).memory_limit_mib(64).run(|input| {
        let input: Value = serde_json::from_slice(input).map_err(|error| error.to_string())?;
        let (config, mut updated) = (&input["config"], input["update"].clone());
        if !config.is_object() || !updated.is_object() {
            return Err("not an object".into());
        }

        schemas::canonicalize(&target, &mut updated)?;
        managed_fields::on_update(&resource, None, &mut updated, &live, "second", now);
        let forced = apply(Some(&updated), config, "kubectl", true)?;
        assert_decodable(&apply(Some(&forced), &pod(), "first", false)?)
    });
}

#[test]
fn body_json() {
    let target = Target::for_resource(&pods());
    Fuzzer::new("body_json", [pod().to_string()]).iterations(500).memory_limit_mib(64).run(|input| {
        gojson::syntax_error(input).map_or(Ok(()), Err)?;
        let mut object = json!({});
        schemas::check(&target, input, &mut object)?;
        apis::set_defaults("", "v1", "Pod", &mut object);
        assert_decodable(&object)
    });
}

#[test]
fn body_yaml() {
    let seeds = ["a: &a [b, {c: 1}]\nd: [*a, *a]\ne:\n  - !!str 1\n  - ? f\n    : |\n      g\n\"h\": 'i' # j\n"];
    Fuzzer::new("body_yaml", seeds).iterations(500).memory_limit_mib(PATCH_MEMORY_MIB).run(|input| {
        body::to_json(&Bytes::copy_from_slice(input))?;
        super::yaml_duplicates::find(input);
        Ok(())
    });
}

#[test]
fn json_path() {
    let (seeds, pod) = ([r#"$.spec.containers[?(@.name=="a")]['ports'][-1].*"#, r".a\.b[*]"], pod());
    Fuzzer::new("json_path", seeds)
        .run_text(|text| JsonPath::parse(text).map(|path| drop(path.find(&pod))).ok_or_else(String::new));
}

/// Encodes a tree whose keys are field numbers. An array is a repeated field.
fn encode_message(message: &Value) -> Vec<u8> {
    fn varint(out: &mut Vec<u8>, mut number: u64) {
        while number >= 0x80 {
            out.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        out.push(number.to_le_bytes()[0]);
    }

    let mut out = Vec::new();
    for (field, values) in message.as_object().into_iter().flatten() {
        let tag = u64::from(field.parse::<u32>().unwrap_or(1)) << 3;
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            if let Some(number) = value.as_u64().or(value.as_i64().map(i64::cast_unsigned)) {
                varint(&mut out, tag);
                varint(&mut out, number);
                continue;
            }

            let bytes = value.as_str().map_or_else(|| encode_message(value), |text| text.as_bytes().to_vec());
            varint(&mut out, tag | 2);
            varint(&mut out, bytes.len() as u64);
            out.extend(bytes);
        }
    }
    out
}

/// An input that is JSON describes a message. Mutating that keeps the nested lengths correct.
#[test]
fn protobuf() {
    let entry = json!({"1": "k", "2": "v"});
    let metadata = json!({"1": "name", "8": {"1": 1_700_000_000, "2": 5}, "11": [entry], "17": {"7": {"1": "{}"}}});
    let container = json!({"1": "c", "3": ["a", "b"], "6": {"3": 80}, "8": {"1": {"1": "cpu", "2": {"1": "1"}}}});
    let schema =
        json!({"5": "object", "8": {"1": "1"}, "24": {"1": {"5": "string"}}, "29": {"1": "a", "2": {"5": "string"}}});
    let envelope = |api_version: &str, kind: &str, spec: Value| json!({"1": {"1": api_version, "2": kind}, "2": {"1": metadata, "2": spec}});
    let messages = [
        envelope("v1", "Secret", entry.clone()),
        envelope("v1", "Pod", json!({"1": {"1": "v", "2": {"1": {"1": "/"}}}, "2": [container], "14": {"4": [1, 2]}})),
        envelope("apps/v1", "Deployment", json!({"1": 3, "4": {"2": {"1": {"2": 1}, "2": {"1": 1, "3": "25%"}}}})),
        envelope("apiextensions.k8s.io/v1", "CustomResourceDefinition", json!({"7": {"1": "v1", "4": {"1": schema}}})),
    ];

    let encode = |message: &Value| [b"k8s\0".to_vec(), encode_message(message)].concat();
    let seeds = messages.iter().flat_map(|message| [message.to_string().into_bytes(), encode(message)]);
    Fuzzer::new("protobuf", seeds).memory_limit_mib(64).run(|input| {
        let body = serde_json::from_slice(input).map_or_else(|_| input.to_vec(), |message| encode(&message));
        let object = protobuf::decode(&body).map_err(|error| error.to_string())?;
        drop(protobuf::transcode(http::StatusCode::OK, object.to_string().as_bytes()));
        Ok(())
    });
}
