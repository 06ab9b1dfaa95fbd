use super::*;

/// Builds a Pod that is defaulted and prepared for creation.
fn pod(spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": "p", "namespace": "n", "labels": {"app": "web"}}, "spec": spec});
    crate::set_defaults("", "v1", "Pod", &mut pod);
    crate::prepare_for_create("", "Pod", &mut pod);
    pod
}

fn with_container(extra: Value) -> Value {
    let mut container = json!({"name": "c", "image": "i"});
    container.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"containers": [container]})
}

/// Formats each error, truncated to 110 characters.
fn messages(errors: &ErrorList) -> Vec<String> {
    errors.iter().map(|error| error.to_string().chars().take(110).collect()).collect()
}

fn errors_for(spec: Value) -> Vec<String> {
    messages(&crate::validate_create("", "Pod", &pod(spec)))
}

#[test]
fn pod_defaults_are_applied_and_idempotent() {
    let cases = [
        ("/spec/restartPolicy", json!("Always")),
        ("/spec/dnsPolicy", json!("ClusterFirst")),
        ("/spec/enableServiceLinks", json!(true)),
        ("/spec/containers/0/imagePullPolicy", json!("Always")),
        ("/spec/containers/0/ports/0/protocol", json!("TCP")),
        ("/spec/containers/0/ports/0/hostPort", json!(80)),
        ("/spec/containers/0/resources/requests/cpu", json!("1")),
        ("/spec/containers/0/livenessProbe/periodSeconds", json!(10)),
        ("/spec/containers/0/livenessProbe/httpGet/scheme", json!("HTTP")),
        ("/spec/volumes/0/configMap/defaultMode", json!(420)),
        ("/spec/volumes/1/emptyDir", json!({})),
        ("/status/qosClass", json!("Burstable")),
    ];

    let container = json!({
        "ports": [{"containerPort": 80}],
        "resources": {"limits": {"cpu": "1"}},
        "livenessProbe": {"httpGet": {"port": 80}},
    });
    let mut spec = with_container(container);
    spec["hostNetwork"] = true.into();
    spec["volumes"] = json!([{"name": "a", "configMap": {"name": "c"}}, {"name": "b"}]);

    let object = pod(spec);
    for (pointer, value) in cases {
        assert_eq!(object.pointer(pointer), Some(&value), "{pointer}");
    }

    let mut defaulted_twice = object.clone();
    crate::set_defaults("", "v1", "Pod", &mut defaulted_twice);
    assert_eq!(object, defaulted_twice, "defaulting is idempotent");
}

#[test]
fn pull_policy_defaults_to_always_only_for_latest_tag() {
    for (image, policy) in [
        ("app", "Always"),
        ("app:latest", "Always"),
        ("registry:5000/app", "Always"),
        ("app:v1", "IfNotPresent"),
        ("registry:5000/app:v1", "IfNotPresent"),
        ("app@sha256:0", "IfNotPresent"),
        ("Not An Image!", "IfNotPresent"),
    ] {
        let object = pod(json!({"containers": [{"name": "c", "image": image}]}));
        assert_eq!(object["spec"]["containers"][0]["imagePullPolicy"], policy, "{image}");
    }
}

#[test]
fn pod_errors_match_kubernetes_messages_and_order() {
    let cases = [
        (json!({}), vec!["spec.containers: Required value"]),
        (
            with_container(json!({"name": "", "image": ""})),
            vec!["spec.containers[0].name: Required value", "spec.containers[0].image: Required value"],
        ),
        (
            with_container(
                json!({"env": [{"name": "a", "value": "b", "valueFrom": {"fieldRef": {"fieldPath": "spec.x"}}}]}),
            ),
            vec![
                "spec.containers[0].env[0].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.x\": error converting fieldPath: f",
                "spec.containers[0].env[0].valueFrom: Invalid value: \"\": may not be specified when `value` is not empty",
            ],
        ),
        (
            with_container(json!({"volumeMounts": [{"name": "v", "mountPath": "/a"}]})),
            vec!["spec.containers[0].volumeMounts[0].name: Not found: \"v\""],
        ),
        (
            with_container(json!({"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}})),
            vec![
                "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
            ],
        ),
        (
            with_container(json!({"readinessProbe": {"terminationGracePeriodSeconds": 1}})),
            vec![
                "spec.containers[0].readinessProbe: Required value: must specify a handler type",
                "spec.containers[0].readinessProbe.terminationGracePeriodSeconds: Invalid value: 1: must not be set for readine",
            ],
        ),
    ];
    for (spec, expected) in cases {
        assert_eq!(errors_for(spec.clone()), expected, "{spec}");
    }

    let mut spec = with_container(json!({}));
    spec["tolerations"] = json!([{"tolerationSeconds": 1}]);
    spec["volumes"] = json!([{"name": "v", "emptyDir": {}, "hostPath": {"path": "/a"}}]);
    assert_eq!(
        errors_for(spec),
        [
            "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type",
            "spec.tolerations[0].operator: Invalid value: \"\": operator must be Exists when `key` is empty, which means \"mat",
            "spec.tolerations[0].effect: Invalid value: \"\": effect must be 'NoExecute' when `tolerationSeconds` is set",
        ]
    );
}

#[test]
fn app_armor_annotation_is_copied_to_field() {
    let key = "container.apparmor.security.beta.kubernetes.io/c";
    let create = |profile: &str| {
        let mut pod =
            json!({"metadata": {"name": "p", "annotations": {key: profile}}, "spec": with_container(json!({}))});
        crate::set_defaults("", "v1", "Pod", &mut pod);
        let warnings = crate::prepare_for_create("", "Pod", &mut pod);
        (pod["spec"]["containers"][0]["securityContext"]["appArmorProfile"].take(), warnings)
    };
    let (profile, warnings) = create("localhost/mine");
    assert_eq!(profile, json!({"type": "Localhost", "localhostProfile": "mine"}));

    let expected =
        format!("metadata.annotations[{key}]: deprecated since v1.30; use the \"appArmorProfile\" field instead");
    assert_eq!(warnings, [expected]);
    assert_eq!(create("unconfined").0, json!({"type": "Unconfined"}));
    assert_eq!(create("something").0, Value::Null);
}

#[test]
fn deletion_cost_must_be_canonical_int32() {
    let error_count = |cost: &str| {
        let mut pod = pod(with_container(json!({})));
        pod["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": cost});
        crate::validate_create("", "Pod", &pod).len()
    };
    assert_eq!(["0", "-5", "100"].map(error_count), [0, 0, 0]);
    assert_eq!(["", "+1", "007", "1.5", "3000000000"].map(error_count), [1, 1, 1, 1, 1]);
}

#[test]
fn duplicate_claims_and_partial_huge_pages_are_rejected() {
    let mut spec = with_container(json!({"resources": {
        "claims": [{"name": "a", "request": "r"}, {"name": "a"}],
        "limits": {"hugepages-2Mi": "3Mi", "cpu": "1"}}}));
    spec["resourceClaims"] = json!([{"name": "a", "resourceClaimName": "x"}]);
    let errors = errors_for(spec);
    for expected in [
        "spec.containers[0].resources.claims[1]: Duplicate value: \"a\"",
        "spec.containers[0].resources.limits[hugepages-2Mi]: Invalid value: \"3Mi\": 3Mi is not positive integer multiple",
    ] {
        assert!(errors.iter().any(|error| error == expected), "{errors:?}");
    }
}

#[test]
fn status_update_preserves_fields_omitted_by_old_kubelet() {
    let mut old = pod(with_container(json!({})));
    old["status"] = json!({"observedGeneration": 2, "resourceClaimStatuses": [{"name": "a"}],
        "conditions": [{"type": "Ready", "status": "True", "observedGeneration": 2}]});
    let mut new = old.clone();
    new["status"] = json!({"conditions": [{"type": "Ready", "status": "False"}]});
    crate::prepare_for_update("", "Pod", Some("status"), &mut new, &old);
    assert_eq!(new["status"]["resourceClaimStatuses"], old["status"]["resourceClaimStatuses"]);
    assert_eq!(
        (&new["status"]["observedGeneration"], &new["status"]["conditions"][0]["observedGeneration"]),
        (&json!(2), &json!(2))
    );
}

#[test]
fn changed_ephemeral_container_reports_a_diff() {
    let pod_with = |image: &str| {
        let mut pod = pod(with_container(json!({})));
        pod["metadata"]["resourceVersion"] = "1".into();
        pod["spec"]["ephemeralContainers"] = json!([{"name": "d", "image": image, "imagePullPolicy": "Always",
            "terminationMessagePath": "/a", "terminationMessagePolicy": "File"}]);
        pod
    };
    let errors =
        crate::validate_update("", "Pod", Some("ephemeralcontainers"), &pod_with("b"), &pod_with("a")).to_string();
    assert!(errors.contains("existing ephemeral containers \"d\" may not be changed"), "{errors}");
    assert!(errors.contains("- \"Image\": \"a\",\n+ \"Image\": \"b\","), "{errors}");
}

#[test]
fn pod_spec_is_immutable_except_for_allowed_fields() {
    let old = pod(with_container(json!({})));
    let change = |change: fn(&mut Value), subresource: Option<&str>| {
        let mut new = old.clone();
        change(&mut new);
        crate::prepare_for_update("", "Pod", subresource, &mut new, &old);
        messages(&crate::validate_update("", "Pod", subresource, &new, &old))
    };
    assert!(change(|pod| pod["spec"]["containers"][0]["image"] = "j".into(), None).is_empty());

    let errors = change(|pod| pod["spec"]["hostname"] = "h".into(), None);
    assert_eq!(errors.len(), 1);
    assert!(errors[0].starts_with("spec: Forbidden: pod updates may not change fields other than"), "{errors:?}");
    let errors = change(|pod| pod["spec"]["containers"].as_array_mut().unwrap().clear(), None);
    assert_eq!(errors[1], "spec.containers: Forbidden: pod updates may not add or remove containers");

    // A subresource update ignores changes to other fields.
    let added = |pod: &mut Value| {
        pod["spec"]["hostname"] = "h".into();
        pod["spec"]["ephemeralContainers"] =
            json!([{"name": "d", "image": "i", "imagePullPolicy": "Always", "terminationMessagePolicy": "File"}]);
    };
    assert!(change(added, Some("ephemeralcontainers")).is_empty());

    let resized = |pod: &mut Value| pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
    let errors = change(resized, Some("resize"));
    assert_eq!(errors, ["spec: Invalid value: \"BestEffort\": Pod QOS Class may not change as a result of resizing"]);
}

/// Returns a Pod with the init container `i` and the containers `a` and `b`.
fn resizable_pod() -> Value {
    let container = |name| json!({"name": name, "image": "i", "resources": {"requests": {"cpu": "1"}}});
    pod(json!({"initContainers": [container("i")], "containers": [container("a"), container("b")]}))
}

fn resize_errors(old: &Value, change: fn(&mut Value)) -> Vec<String> {
    let mut new = old.clone();
    change(&mut new["spec"]);
    crate::prepare_for_update("", "Pod", Some("resize"), &mut new, old);
    crate::validate_update("", "Pod", Some("resize"), &new, old).iter().map(ToString::to_string).collect()
}

#[test]
fn init_container_can_be_resized_unless_it_would_restart() {
    let grow: fn(&mut Value) = |spec| spec["initContainers"][0]["resources"]["requests"]["cpu"] = "2".into();
    let mut old = resizable_pod();
    assert_eq!(resize_errors(&old, grow), [""; 0]);
    assert_eq!(
        resize_errors(&old, |spec| spec["initContainers"][0]["resources"] = json!({})),
        ["spec.initContainers[0].resources.requests: Forbidden: resource requests cannot be removed"]
    );

    old["spec"]["initContainers"][0]["resizePolicy"] =
        json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let errors = resize_errors(&old, grow);
    assert!(errors[0].ends_with("with a resize policy of RestartContainer cannot be resized"), "{errors:?}");
    let errors = messages(&crate::validate_create("", "Pod", &old));
    assert!(errors[0].starts_with("spec.initContainers[0].resizePolicy[0].restartPolicy: Invalid"), "{errors:?}");
}

#[test]
fn resize_rejects_changes_to_the_container_list() {
    let old = resizable_pod();
    let moved = |index| {
        format!("spec.containers[{index}].name: Forbidden: containers may not be renamed or reordered on resize")
    };
    assert_eq!(resize_errors(&old, |spec| spec["containers"].as_array_mut().unwrap().reverse()), [moved(0), moved(1)]);
    assert_eq!(resize_errors(&old, |spec| spec["containers"][1]["name"] = "c".into()), [moved(1)]);
    assert_eq!(
        resize_errors(&old, |spec| spec["initContainers"] = json!([])),
        ["spec.initContainers: Forbidden: initContainers may not be added or removed on resize"]
    );
}

#[test]
fn negative_grace_period_becomes_one_second_on_update() {
    let mut spec = with_container(json!({}));
    spec["terminationGracePeriodSeconds"] = json!(-1);
    let old = pod(spec);
    let mut new = old.clone();
    new["spec"]["terminationGracePeriodSeconds"] = json!(-5);
    crate::set_defaults("", "v1", "Pod", &mut new);
    assert_eq!(new["spec"]["terminationGracePeriodSeconds"], 1);
    assert_eq!(new, old);
}

#[test]
fn pod_level_resources_can_be_resized_but_not_removed() {
    let mut spec = with_container(json!({}));
    spec["resources"] = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "1Gi"}});
    let old = pod(spec);
    let resize = |change: fn(&mut Value)| {
        let mut new = old.clone();
        change(&mut new["spec"]);
        crate::prepare_for_update("", "Pod", Some("resize"), &mut new, &old);
        (messages(&crate::validate_update("", "Pod", Some("resize"), &new, &old)), new["spec"]["resources"].clone())
    };
    let (errors, resources) = resize(|spec| spec["resources"]["limits"]["cpu"] = "3".into());
    assert_eq!((errors, &resources["limits"]["cpu"]), (vec![], &json!("3")));

    let (errors, _) = resize(|spec| drop(spec.as_object_mut().unwrap().remove("resources")));
    assert_eq!(errors.last().unwrap(), "spec.resources: Forbidden: pod-level resources cannot be removed");
    let (errors, _) = resize(|spec| drop(spec["resources"]["limits"].as_object_mut().unwrap().remove("memory")));
    assert_eq!(errors, ["spec.resources.limits: Forbidden: pod-level resource limits cannot be removed"]);
}

#[test]
fn terminated_container_without_restart_stays_terminated() {
    let mut spec = with_container(json!({}));
    spec["restartPolicy"] = "Never".into();
    let mut old = pod(spec);
    let status = |state: Value| json!({"qosClass": "BestEffort", "containerStatuses": [{"name": "c", "state": state}]});
    old["status"] = status(json!({"terminated": {"exitCode": 0}}));

    let mut new = old.clone();
    new["status"] = status(json!({"running": {}}));
    crate::prepare_for_update("", "Pod", Some("status"), &mut new, &old);
    let errors = messages(&crate::validate_update("", "Pod", Some("status"), &new, &old));
    assert_eq!(
        errors,
        ["status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state"]
    );
}

#[test]
fn match_label_keys_are_merged_into_selectors() {
    let term = json!({"topologyKey": "zone", "labelSelector": {}, "matchLabelKeys": ["app", "none"]});
    let mut spec = with_container(json!({}));
    spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let object = pod(spec);
    let pointer = "/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/0/labelSelector";
    let expected = json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["web"]}]});
    assert_eq!(object.pointer(pointer), Some(&expected));
}

#[test]
fn discouraged_fields_are_accepted_with_warnings() {
    let mut spec =
        with_container(json!({"env": [{"name": "A"}, {"name": "A"}], "resources": {"limits": {"memory": "1m"}}}));
    spec["nodeSelector"] = json!({"beta.kubernetes.io/os": "linux"});
    let object = pod(spec);
    assert!(crate::validate_create("", "Pod", &object).is_empty());

    assert_eq!(
        crate::warnings("", "Pod", &object),
        [
            "spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            "spec.containers[0].resources.limits[memory]: fractional byte value \"1m\" is invalid, must be an integer",
            "spec.containers[0].resources.requests[memory]: fractional byte value \"1m\" is invalid, must be an integer",
            "spec.containers[0].env[1]: hides previous definition of \"A\", which may be dropped when using apply",
        ]
    );
}

proptest::proptest! {
    /// Replaces a random value in a Pod with one of another type. No function may panic.
    #[test]
    fn malformed_pod_never_panics(seed in proptest::collection::vec(0usize..1000, 1..6), value in 0usize..9) {
        let values = [json!(null), json!(0), json!(-1), json!("x"), json!([]), json!({}), json!([{}]), json!([1]), json!({"a": 1})];
        let full = json!({"containers": [{
            "name": "c", "image": "i", "ports": [{"containerPort": 1}], "env": [{"name": "a", "valueFrom": {"fieldRef": {"fieldPath": "x"}}}],
            "resources": {"limits": {"cpu": "1"}}, "livenessProbe": {"exec": {"command": ["a"]}}, "volumeMounts": [{"name": "v", "mountPath": "/"}],
            "securityContext": {"capabilities": {"add": ["a"]}}, "lifecycle": {"preStop": {"sleep": {"seconds": 1}}},
        }], "volumes": [{"name": "v", "projected": {"sources": [{"secret": {"name": "s", "items": [{"key": "k", "path": "p"}]}}]}}],
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": []}]}}},
            "tolerations": [{"key": "a"}], "topologySpreadConstraints": [{"maxSkew": 1}], "dnsConfig": {"nameservers": ["1.1.1.1"]},
        });
        let old = pod(full.clone());
        let mut object = json!({"metadata": {"name": "p"}, "spec": full, "status": {"containerStatuses": [{"name": "c"}]}});
        let mut target = &mut object;
        for step in seed {
            let next = match &*target {
                Value::Object(fields) if !fields.is_empty() => fields.keys().nth(step % fields.len()).cloned(),
                Value::Array(items) if !items.is_empty() => Some((step % items.len()).to_string()),
                _ => None,
            };
            let Some(next) = next else { break };
            target = target.pointer_mut(&format!("/{}", next.replace('~', "~0").replace('/', "~1"))).unwrap();
        }

        *target = values[value].clone();
        crate::set_defaults("", "v1", "Pod", &mut object);
        let mut created = object.clone();
        if created.is_object() {
            crate::prepare_for_create("", "Pod", &mut created);
        }

        crate::validate_create("", "Pod", &created);
        crate::warnings("", "Pod", &created);
        for subresource in [None, Some("status"), Some("resize"), Some("ephemeralcontainers")] {
            let mut new = object.clone();
            crate::prepare_for_update("", "Pod", subresource, &mut new, &old);
            crate::validate_update("", "Pod", subresource, &new, &old);
        }
    }
}

#[test]
fn all_but_the_last_of_equal_spread_constraints_are_duplicates() {
    let constraint = |key| json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule"});
    let mut spec = with_container(json!({}));
    spec["topologySpreadConstraints"] = json!(["a", "b", "a", "a"].map(constraint));

    let errors = crate::validate_create("", "Pod", &pod(spec));
    let expected =
        [0, 2].map(|index| format!("spec.topologySpreadConstraints[{index}].{{topologyKey, whenUnsatisfiable}}"));
    assert_eq!(errors.into_iter().map(|error| error.field).collect::<Vec<_>>(), expected);
}
