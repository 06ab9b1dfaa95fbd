//! Checks of the control plane.

use std::time::Duration;

use api_client::RequestError;
use cli_base::{
    CliError,
    cluster::{ClusterOptions, LocateError},
    local_cluster::LocalCluster,
};
use component_base::errors::error_chain;
use fs_utils::data_dir;
use http::Request;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Node, Pod},
    apimachinery::pkg::version::Info,
};
use kube::{Api, Client, Resource, api::ListParams};
use serde::de::DeserializeOwned;
use server::{Alarms, CertificateList, GuestStoreStatus, Member, Members};

use super::{
    Doctor, backups,
    installation::Installation,
    objects, offline, repairs,
    report::{Report, Status},
};

/// A server without quorum may never respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const PAGE_SIZE: u32 = 500;
/// CAs are not renewed automatically.
const CA_EXPIRY_WARNING: SignedDuration = SignedDuration::from_hours(90 * 24);

/// `installation` is `None` if another user runs Coracle on this host.
pub async fn check(doctor: &Doctor, installation: Option<&Installation>, now: Timestamp, report: &mut Report) {
    let Some((client, version)) = connect(doctor, installation, report).await else { return };

    let is_coracle = version.git_version.contains("+coracle");
    if !is_coracle {
        return report.skip("api", format!("the cluster runs {}, not Coracle", version.git_version));
    }

    let (readiness, members, alarms, certificates, nodes, pods) = tokio::join!(
        get_text(&client, "/readyz"),
        get::<Members>(&client, "/coracle/v1/members"),
        get::<Alarms>(&client, "/coracle/v1/alarms"),
        get::<CertificateList>(&client, "/coracle/v1/certificates"),
        list(&client, |node: Node| Some(node)),
        list(&client, |pod: Pod| objects::stuck_pod(&pod, now)),
    );

    let is_ready = readiness.is_ok();
    let ready_nodes = nodes.as_deref().map(objects::ready_nodes).unwrap_or_default();
    match readiness {
        Ok(_) => report.ok("api", "ready"),
        Err(error) => report
            .add("api", Status::Fail, format!("the API server is not ready: {}", error_chain(&error)))
            .fix("start a majority of the servers, and see their logs"),
    }
    run("members", members, report, |members, report| check_members(&members, report));
    run("alarms", alarms, report, |alarms, report| check_alarms(&alarms, report));
    run("certificates", certificates, report, |list, report| check_certificates(&list, now, report));
    run("nodes", nodes, report, |nodes, report| {
        objects::check_nodes(&nodes, report);
        offline::check_nodes(&nodes, report);
        repairs::check_nodes(&nodes, &installation.map(repairs::of_host).unwrap_or_default(), now, report);
        objects::check_versions(&version.git_version, &nodes, report);
    });
    run("pods", pods, report, |stuck, report| objects::report_stuck_pods(&stuck, report));
    if is_ready {
        backups::check(&client, &ready_nodes, now, report).await;
        let config_maps = Api::<ConfigMap>::namespaced(client, "kube-system");
        run("hub", with_timeout(config_maps.get_opt(fleet::LOCAL_STATE)).await, report, check_hub);
    }
}

async fn connect(doctor: &Doctor, installation: Option<&Installation>, report: &mut Report) -> Option<(Client, Info)> {
    let is_named = doctor.cluster.names_a_context();
    let local_server =
        installation.filter(|installation| !is_named && data_dir::has_server_state(&installation.data_dir));
    // The user's kubeconfig may belong to another cluster than the directory in question.
    let data_dir = local_server.map(|installation| installation.data_dir.clone()).or_else(|| doctor.data_dir.clone());
    let options = ClusterOptions::new(doctor.cluster.clone(), data_dir);
    let is_expected = local_server.is_some() || is_named;
    match options.select().and_then(|context| context.read()) {
        Err(error @ CliError::Locate(LocateError::NoCredentials(_) | LocateError::ForeignKubeconfig(_))) => {
            report.add_error("api", Status::Fail, &error);
            return None;
        }
        Err(_) if !is_expected => {
            report.skip("api", "no kubeconfig found; pass --kubeconfig to check a cluster");
            return None;
        }
        _ => {}
    }

    let connected = async {
        let client = options.client()?;
        let version = get(&client, "/version").await?;
        Ok::<_, CliError>((client, version))
    };
    let report_error = |error: CliError| {
        let status = if is_expected { Status::Fail } else { Status::Warn };
        let fix = match local_server.filter(|installation| !installation.is_running()) {
            Some(installation) => format!("start `{}`", start_command(doctor, installation)),
            None => {
                "check the kubeconfig, the servers' logs, this host's clock and the route to the servers".to_owned()
            }
        };
        report.add("api", status, error_chain(&error)).fix(fix);
    };
    connected.await.map_err(report_error).ok()
}

/// Returns a command line that uses the inspected directory. With another one, it would create an empty cluster.
fn start_command(doctor: &Doctor, installation: &Installation) -> String {
    let command = format!("coracle {}", installation.role.name());
    let dir = format!("'{}'", installation.data_dir.display().to_string().replace('\'', r"'\''"));
    if LocalCluster::locate().is_ok_and(|local| local.data_dir() == installation.data_dir) {
        format!("{command} --config /dev/null --data-dir {dir}")
    } else if doctor.data_dir.is_some() {
        format!("{command} --data-dir {dir}")
    } else {
        command
    }
}

/// Runs a check on a response. A user who may not read it is no fault of the cluster.
pub fn run<T>(
    name: &'static str,
    response: Result<T, CliError>,
    report: &mut Report,
    check: impl FnOnce(T, &mut Report),
) {
    match response {
        Ok(response) => check(response, report),
        Err(CliError::Request(RequestError::Other(kube::Error::Api(status)))) if matches!(status.code, 403 | 404) => {
            report.skip(name, status.message);
        }
        Err(error) => report.add(name, Status::Fail, error_chain(&error)).fix("see the servers' logs"),
    }
}

pub async fn with_timeout<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, CliError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        // The usual conversion drops the status code.
        Ok(Err(error @ kube::Error::Api(_))) => Err(RequestError::Other(error).into()),
        Ok(response) => Ok(response?),
        Err(_) => Err(CliError::Timeout(REQUEST_TIMEOUT)),
    }
}

async fn get_text(client: &Client, path: &'static str) -> Result<String, CliError> {
    with_timeout(client.request_text(Request::get(path).body(Vec::new()).expect("a valid request"))).await
}

pub async fn get<T: DeserializeOwned>(client: &Client, path: &'static str) -> Result<T, CliError> {
    Ok(serde_json::from_str(&get_text(client, path).await?).map_err(kube::Error::SerdeError)?)
}

/// Lists in pages and keeps only what `select` returns, because a small device cannot hold all Pods.
async fn list<K, T>(client: &Client, select: impl Fn(K) -> Option<T>) -> Result<Vec<T>, CliError>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
{
    let api = Api::<K>::all(client.clone());
    let mut params = ListParams::default().limit(PAGE_SIZE);
    let mut selected = Vec::new();
    loop {
        let page = with_timeout(api.list(&params)).await?;
        selected.extend(page.items.into_iter().filter_map(&select));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(selected);
        }
    }
}

fn check_members(Members { members, outdated, guest_store }: &Members, report: &mut Report) {
    if outdated.is_some() || members.iter().all(|member| !member.leader) {
        report
            .add("members", Status::Fail, outdated.as_deref().unwrap_or("the cluster has no leader"))
            .fix("start a majority of the servers; if they are permanently lost, use `coracle member reset`");
    }

    for member in members {
        let name = format!("server {} ({} at {})", member.id, member.server.name, member.server.api_address);
        if member.disk_full {
            report.add("members", Status::Warn, format!("the disk of {name} is full")).fix("free space on that server");
        } else if member.silent {
            report
                .add("members", Status::Warn, format!("{name} is unreachable"))
                .fix(format!("start it, or run `coracle member remove {}` if it is permanently lost", member.id));
        } else if member.corrupt {
            report
                .add("members", Status::Warn, format!("the replica of {name} is corrupt and being replaced"))
                .fix("check its disk");
        }
    }

    if let Some(status) = guest_store.as_ref().filter(|_| outdated.is_none()) {
        check_guest_store(status, members, report);
    }

    let voters = members.iter().filter(|member| member.voter).count();
    if voters > 0 && voters.is_multiple_of(2) {
        report
            .add("members", Status::Warn, format!("{voters} voters tolerate no more failures than {}", voters - 1))
            .fix("add a server with `coracle member add`, or remove one");
    }
    report.otherwise_ok("members", format!("voters: {voters}, learners: {}", members.len() - voters));
}

fn check_guest_store(status: &GuestStoreStatus, members: &[Member], report: &mut Report) {
    if let Some(error) = &status.error {
        report
            .add("members", Status::Fail, format!("key-value and SQLite data are unavailable: {error}"))
            .fix("see the servers' logs; if a majority of the guest store's voters is permanently lost, use `coracle member reset`");
        return;
    }

    for member in members.iter().filter(|member| member.voter && !status.voters.contains(&member.id)) {
        let message = format!(
            "server {} ({}) has no complete copy of the key-value and SQLite data",
            member.id, member.server.name
        );
        report.add("members", Status::Warn, message).fix("wait until it has caught up, or remove it and join it again");
    }
}

/// Only a site has `state`.
fn check_hub(state: Option<ConfigMap>, report: &mut Report) {
    match state.and_then(|state| state.data?.remove(fleet::CONNECTION_PROBLEM)).as_deref() {
        None => {}
        Some("") => report.ok("hub", "connected"),
        Some(problem) => report
            .add("hub", Status::Warn, format!("not connected: {problem}"))
            .fix("check --hub, --hub-token-file and the route to the hub"),
    }
}

fn check_alarms(alarms: &Alarms, report: &mut Report) {
    for alarm in &alarms.alarms {
        let (status, fix) = match (alarm.alarm.as_str(), alarm.member) {
            ("NOSPACE", _) if alarm.guest_store => (Status::Fail, "free disk space, or delete databases or keys"),
            ("NOSPACE", _) => (Status::Fail, "delete objects, free disk space or raise --store-quota"),
            ("CORRUPT", 0) => (Status::Fail, "restore a backup, or accept the data with `coracle alarm disarm`"),
            _ => (Status::Warn, "check that server's log and disk"),
        };
        report.add("alarms", status, format!("{} on {}", alarm.alarm, alarm.scope())).fix(fix);
    }
    report.otherwise_ok("alarms", "none");
}

fn check_certificates(list: &CertificateList, now: Timestamp, report: &mut Report) {
    const CHECK: &str = "certificates";
    // Leaf certificates are left out, because each is renewed when it is next used.
    let signing = list.keys.iter().filter(|key| key.state == "signing");
    let first_expiry = signing.filter_map(|key| Some((key.expires?, key.name.as_str()))).min();
    if let Some((expires, name)) = first_expiry.filter(|(expires, _)| expires.duration_since(now) < CA_EXPIRY_WARNING) {
        let status = if expires < now { Status::Fail } else { Status::Warn };
        report
            .add(CHECK, status, format!("the CA {name} is valid until {}", expires.strftime("%F")))
            .fix("coracle certificate rotate --ca");
    }

    // Only a cluster that was created without a keyring has a CA with two purposes.
    let shared =
        list.keys.iter().find(|key| list.keys.iter().any(|other| other.name != key.name && other.id == key.id));
    if let Some(shared) = shared {
        let fix = match shared.state.as_str() {
            "retiring" => {
                "replace copied kubeconfigs and client certificates, then run `coracle certificate rotate --finish`"
            }
            _ => "coracle certificate rotate --ca",
        };
        let problem =
            "the cluster CA is also trusted for kubelets and the front proxy, so a node can impersonate a server";
        report.add(CHECK, Status::Fail, problem).fix(fix);
    } else if list.keys.iter().any(|key| key.state != "signing") {
        report
            .add(CHECK, Status::Warn, "a key rotation is unfinished, so replaced keys are still trusted")
            .fix("coracle certificate rotate --finish");
    }
    if !list.pending_nodes.is_empty() {
        report
            .add(
                CHECK,
                Status::Warn,
                format!("nodes have not renewed their certificates: {}", list.pending_nodes.join(", ")),
            )
            .fix("bring them online before finishing the rotation");
    }
    for warning in &list.warnings {
        report.add(CHECK, Status::Warn, warning).fix("start all servers, and see `coracle certificate list`");
    }

    let until = first_expiry.map(|(expires, _)| format!(" until {}", expires.strftime("%F")));
    report.otherwise_ok(CHECK, format!("the CAs are valid{}", until.unwrap_or_default()));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn findings<T: DeserializeOwned>(response: Value, check: impl FnOnce(&T, &mut Report)) -> String {
        let mut report = Report::default();
        check(&serde_json::from_value(response).expect("a valid response"), &mut report);
        report.to_string()
    }

    #[test]
    fn alarms_that_stop_writes_fail() {
        let alarms = json!({"alarms": [{"member": 2, "alarm": "CORRUPT"}, {"member": 1, "alarm": "NOSPACE"}]});
        let text = findings(alarms, check_alarms);
        assert!(text.contains("WARN  alarms  CORRUPT on server 2") && text.contains("FAIL  alarms  NOSPACE"), "{text}");
    }

    #[test]
    fn ca_warns_before_it_expires_and_fails_after() {
        let keys = json!([{"name": "cluster", "state": "signing", "id": "", "expires": "2030-06-01T00:00:00Z"}]);
        let list = json!({"keys": keys, "servers": {}, "pendingNodes": [], "warnings": []});
        for (day, status) in [("2030-01-01", "ok"), ("2030-05-01", "WARN"), ("2030-07-01", "FAIL")] {
            let now = format!("{day}T00:00:00Z").parse().expect("a timestamp");
            let text = findings(list.clone(), |list, report| check_certificates(list, now, report));
            assert!(text.starts_with(status) && text.contains("until 2030-06-01"), "{text}");
        }
    }
}
