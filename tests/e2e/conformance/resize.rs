//! In-place Pod resize.

use serde_json::{Value, json};

use super::checklist::Checklist;
use crate::{cluster::Cluster, linux, process::StdoutLines};

/// CPU request and limit in millicores, then memory request and limit in MiB. 0 means unset.
type Quantities = [u32; 4];
/// Pod name, upstream case, and each container's resources before and after the resize.
type Resize = (&'static str, &'static str, &'static [(Quantities, Quantities)]);

const RESIZES: [Resize; 5] = [
    (
        "up",
        "guaranteed pods with multiple containers 3 containers - increase cpu & mem on c1, c2, decrease cpu & mem on c3 - net \
         increase",
        &[
            ([20, 20, 64, 64], [30, 30, 80, 80]),
            ([22, 22, 66, 66], [32, 32, 82, 82]),
            ([24, 24, 68, 68], [14, 14, 60, 60]),
        ],
    ),
    (
        "down",
        "guaranteed pods with multiple containers 3 containers - increase cpu & mem on c1, decrease cpu & mem on c2, c3 - net \
         decrease",
        &[
            ([20, 20, 64, 64], [25, 25, 70, 70]),
            ([22, 22, 66, 66], [12, 12, 58, 58]),
            ([24, 24, 68, 68], [14, 14, 60, 60]),
        ],
    ),
    (
        "mixed",
        "guaranteed pods with multiple containers 3 containers - increase: CPU (c1,c3), memory (c2, c3) ; decrease: CPU (c2)",
        &[
            ([20, 20, 64, 64], [30, 30, 64, 64]),
            ([22, 22, 66, 66], [12, 12, 76, 76]),
            ([24, 24, 68, 68], [34, 34, 78, 78]),
        ],
    ),
    (
        "various",
        "burstable pods - extended 6 containers - various operations performed (including adding limits and requests)",
        &[
            ([0, 0, 0, 0], [20, 0, 64, 0]),
            ([20, 0, 64, 0], [20, 30, 64, 80]),
            ([20, 30, 64, 80], [25, 30, 70, 80]),
            ([20, 30, 64, 80], [20, 35, 64, 90]),
            ([20, 30, 64, 80], [10, 20, 60, 70]),
            ([20, 30, 64, 80], [20, 30, 64, 80]),
        ],
    ),
    // Both sets of values map to the same cgroup settings.
    (
        "same",
        "burstable pods - extended resize with equivalents",
        &[([2, 10, 64, 80], [1, 5, 64, 80]), ([1, 5, 64, 80], [2, 10, 64, 80])],
    ),
];

fn resources([cpu_request, cpu_limit, memory_request, memory_limit]: Quantities) -> Value {
    let mut resources = json!({});
    for (kind, cpu, memory) in [("limits", cpu_limit, memory_limit), ("requests", cpu_request, memory_request)] {
        for (name, quantity, unit) in [("cpu", cpu, "m"), ("memory", memory, "Mi")] {
            if quantity > 0 {
                resources[kind][name] = format!("{quantity}{unit}").into();
            }
        }
    }
    resources
}

/// Renders the `containers` list of a patch, with the resources that `choose` selects.
fn containers(resizes: &[(Quantities, Quantities)], choose: fn(&(Quantities, Quantities)) -> Quantities) -> Value {
    let list = resizes.iter().enumerate();
    list.map(|(index, resize)| json!({"name": format!("c{index}"), "resources": resources(choose(resize))})).collect()
}

/// Watches the Pod until its containers report the `expected` resources or the watch times out. Returns the last value.
fn wait_for_resources(cluster: &Cluster, pod: &str, expected: &str) -> String {
    let resources = "jsonpath={.status.containerStatuses[*].resources}{\"\\n\"}";

    let mut last = String::new();
    for line in StdoutLines::spawn(cluster.watch_command(pod, resources)) {
        last = line;
        if last == expected {
            break;
        }
    }

    last
}

#[test]
fn running_pod_is_resized_up_and_down() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("resize::running_pod_is_resized_up_and_down");

    for (name, _, resizes) in RESIZES {
        let mut containers = containers(resizes, |resize| resize.0);
        for container in containers.as_array_mut().expect("JSON array") {
            container["image"] = image.as_str().into();
            container["command"] = json!(["sleep", "100000"]);
        }
        let spec = json!({"terminationGracePeriodSeconds": 1, "containers": containers});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        cluster.apply(&pod.to_string());
    }

    for (name, case, resizes) in RESIZES {
        let pod = format!("pod/{name}");
        cluster.wait_for("condition=Ready", &pod);
        let patch = json!({"spec": {"containers": containers(resizes, |resize| resize.1)}}).to_string();
        cluster.kubectl(&["patch", &pod, "--subresource=resize", "-p", &patch]);
        let expected: Vec<String> = resizes.iter().map(|resize| resources(resize.1).to_string()).collect();
        let expected = expected.join(" ");
        let case = format!("Pod InPlace Resize Container {case}");
        checklist.record(&case, wait_for_resources(&cluster, &pod, &expected), &expected);
        let restarts = cluster.field(&pod, ".status.containerStatuses[*].restartCount");
        checklist.record(&case, restarts, vec!["0"; resizes.len()].join(" "));
    }

    // Replace the whole object through the `resize` subresource.
    let path = "/api/v1/namespaces/default/pods/up/resize";
    let mut pod: Value = serde_json::from_str(&cluster.kubectl(&["get", "--raw", path])).expect("a Pod");
    let wanted = [35, 35, 90, 90];
    pod["spec"]["containers"][0]["resources"] = resources(wanted);
    cluster.kubectl_with(&["replace", "--raw", path, "-f", "-"], &pod.to_string());

    let expected =
        [wanted, RESIZES[0].2[1].1, RESIZES[0].2[2].1].map(|quantities| resources(quantities).to_string()).join(" ");
    let case = "Pod InPlace Resize Container resize pod via the replace endpoint";
    checklist.record(case, wait_for_resources(&cluster, "pod/up", &expected), &expected);
    let [from_pod, subresource] = ["", "/resize"].map(|subresource| {
        cluster.kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/pods/up{subresource}")])
    });
    checklist.record(case, subresource, from_pod);
    checklist.finish();
}
