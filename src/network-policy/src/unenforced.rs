//! Reports the policies of a cluster whose datapath cannot enforce them.

use std::collections::BTreeSet;

use cluster_network::{Problem, ProblemKind, Problems};
use futures::StreamExt;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Client, Resource};

use crate::watch::watch;

/// Records a problem for each NetworkPolicy while it exists. The API server's warning reaches only the client that writes one.
pub async fn report_unenforced(client: Client, problems: Problems) {
    let mut updates = watch(&client, |policy: &NetworkPolicy| Some(policy.object_ref(&())));
    let mut reported = BTreeSet::new();

    while let Some(update) = updates.next().await {
        for (name, policy) in update.into_changes(|| reported.iter().cloned().collect()) {
            let key = format!("network-policy/unenforced/{name}");
            let Some(mut policy) = policy else {
                problems.clear(&key);
                reported.remove(&name);
                continue;
            };

            // An update of the policy is not a new problem.
            policy.resource_version = None;
            let message = format!(
                "NetworkPolicy {name} is not enforced, because the cluster uses the userspace datapath; delete it, or run the \
                 cluster as root and move it to the kernel datapath with `coracle network migrate`"
            );
            let reason = "NetworkPolicyNotEnforced";
            problems.set(key, Problem { kind: ProblemKind::NetworkDegraded, reason, message, object: Some(policy) });
            reported.insert(name);
        }
    }
}
