//! Pods whose resources change while they run.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use serde_json::{Value, json};

use super::list::Rows;
use crate::{cluster::Cluster, linux};

/// Request and limit of CPU in thousandths, then those of memory in MiB; 0 is none.
type Amounts = [u32; 4];
/// A Pod, its row, and for each container what it has and what it is to have.
type Resize = (&'static str, &'static str, &'static [(Amounts, Amounts)]);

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
    // To the kernel each pair is the same.
    (
        "same",
        "burstable pods - extended resize with equivalents",
        &[([2, 10, 64, 80], [1, 5, 64, 80]), ([1, 5, 64, 80], [2, 10, 64, 80])],
    ),
];

fn resources([cpu_request, cpu_limit, memory_request, memory_limit]: Amounts) -> Value {
    let mut resources = json!({});
    for (kind, cpu, memory) in [("limits", cpu_limit, memory_limit), ("requests", cpu_request, memory_request)] {
        for (name, amount, unit) in [("cpu", cpu, "m"), ("memory", memory, "Mi")] {
            if amount > 0 {
                resources[kind][name] = format!("{amount}{unit}").into();
            }
        }
    }
    resources
}

/// Containers of a Pod with their resources, as a patch has them.
fn containers(resizes: &[(Amounts, Amounts)], choose: fn(&(Amounts, Amounts)) -> Amounts) -> Value {
    let list = resizes.iter().enumerate();
    list.map(|(index, resize)| json!({"name": format!("c{index}"), "resources": resources(choose(resize))})).collect()
}

/// Waits until the containers have what they are to have.
fn wait(cluster: &Cluster, pod: &str, expected: &str) -> String {
    let resources = "jsonpath={.status.containerStatuses[*].resources}{\"\\n\"}";
    let mut watching = cluster
        .kubectl_command(&["get", pod, "--watch", "--request-timeout=60s", "-o", resources])
        .stdout(Stdio::piped())
        .spawn()
        .expect("kubectl runs");
    let mut last = String::new();
    for line in BufReader::new(watching.stdout.take().expect("piped")).lines().map_while(Result::ok) {
        last = line;
        if last == expected {
            break;
        }
    }
    watching.kill().expect("killed");
    watching.wait().expect("reaped");
    last
}

#[test]
fn a_pod_is_given_more_and_less_while_it_runs() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("resize::a_pod_is_given_more_and_less_while_it_runs");
    for (name, _, resizes) in RESIZES {
        let mut containers = containers(resizes, |resize| resize.0);
        for container in containers.as_array_mut().expect("a list") {
            container["image"] = image.as_str().into();
            container["command"] = json!(["sleep", "100000"]);
        }
        let spec = json!({"terminationGracePeriodSeconds": 1, "containers": containers});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        cluster.apply(&pod.to_string());
    }
    for (name, row, resizes) in RESIZES {
        let pod = format!("pod/{name}");
        cluster.wait_for("condition=Ready", &pod);
        let patch = json!({"spec": {"containers": containers(resizes, |resize| resize.1)}}).to_string();
        cluster.kubectl(&["patch", &pod, "--subresource=resize", "-p", &patch]);
        let expected: Vec<String> = resizes.iter().map(|resize| resources(resize.1).to_string()).collect();
        let expected = expected.join(" ");
        let row = format!("Pod InPlace Resize Container {row}");
        rows.show(&row, wait(&cluster, &pod, &expected), &expected);
        let restarts = cluster.field(&pod, ".status.containerStatuses[*].restartCount");
        rows.show(&row, restarts, vec!["0"; resizes.len()].join(" "));
    }

    // The whole object through the subresource.
    let path = "/api/v1/namespaces/default/pods/up/resize";
    let mut pod: Value = serde_json::from_str(&cluster.kubectl(&["get", "--raw", path])).expect("a Pod");
    let wanted = [35, 35, 90, 90];
    pod["spec"]["containers"][0]["resources"] = resources(wanted);
    cluster.kubectl_with(&["replace", "--raw", path, "-f", "-"], &pod.to_string());
    let expected =
        [wanted, RESIZES[0].2[1].1, RESIZES[0].2[2].1].map(|amounts| resources(amounts).to_string()).join(" ");
    let row = "Pod InPlace Resize Container resize pod via the replace endpoint";
    rows.show(row, wait(&cluster, "pod/up", &expected), &expected);
    let [whole, side] = ["", "/resize"]
        .map(|side| cluster.kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/pods/up{side}")]));
    rows.show(row, side, whole);
    rows.end();
}
