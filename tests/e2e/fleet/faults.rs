//! Cut links, power cuts, a full disk and restarts of the hub, during downloads and applies.

use std::{fs, thread, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::Value;

use super::{Hub, assert_serves, link::Link, shop, shop_address, text};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::traffic::Traffic,
    small_disk,
};

const BALLAST_BYTES: u64 = 4 << 20;

/// Returns the app with an image of its own, which a file that does not compress makes large.
fn large_shop(hub: &Hub, version: &str, bytes: u64, random: &mut StdRng) -> Vec<Value> {
    let assets = tempfile::tempdir().unwrap();
    let mut ballast = vec![0; bytes as usize];
    random.fill(&mut ballast[..]);
    fs::write(assets.path().join("ballast.bin"), ballast).unwrap();
    let (image, _) = hub.coracle(
        0,
        &["image", "push", text(&guest("probe-http.wasm")), "probe:large", "--assets", text(assets.path())],
    );

    let mut objects = shop(version);
    objects[0]["spec"]["template"]["spec"]["containers"][0]["image"] = image.trim().into();
    objects
}

fn cut_power(site: &mut Cluster) {
    site.kill();
    site.kill_runtime();
    site.start();
}

#[test]
fn download_resumes_after_a_power_cut_and_changes_nothing_until_it_is_whole() {
    let hub = Hub::start();
    let link = Link::to(&hub.cluster.url());
    let mut site = hub.add_site_with("berlin", &link.url, &[], Cluster::up_with);
    hub.publish(0, &shop("1"), &[]);

    let objects = large_shop(&hub, "2", BALLAST_BYTES, &mut StdRng::seed_from_u64(1));
    let before = link.received();
    link.cut_after(BALLAST_BYTES * 3 / 4);
    let (_, stderr) = hub.publish(0, &objects, &[]);
    assert!(stderr.contains("1 offline"), "{stderr}");
    cut_power(&mut site);
    assert_serves(&site, "1");

    link.repair();
    hub.wait_for_state("Current");
    assert_serves(&site, "2");
    assert!(link.received() - before < BALLAST_BYTES * 7 / 4, "{} bytes", link.received() - before);
}

#[test]
fn interrupted_apply_ends_without_the_hub() {
    let mut hub = Hub::start();
    let mut site = hub.add_site("berlin", &[]);
    hub.publish(0, &shop("1"), &[]);

    // The new Pod becomes ready only after the power cut, and the Service changes last.
    let mut objects = shop("2");
    let pod = &mut objects[0]["spec"]["template"]["spec"];
    pod["readinessGates"] = serde_json::json!([{"conditionType": "example.test/ready"}]);
    objects[1]["metadata"]["labels"] = serde_json::json!({"version": "2"});
    hub.publish(0, &objects, &["--no-wait"]);
    site.wait_for("jsonpath={.status.updatedReplicas}=1", "deployment/shop");
    site.wait_for("jsonpath={.status.replicas}=2", "deployment/shop");

    hub.cluster.kill();
    cut_power(&mut site);
    assert_eq!(site.field("service/shop", ".metadata.labels.version"), "");
    let ready = r#"{"status": {"conditions": [{"type": "example.test/ready", "status": "True"}]}}"#;
    site.poll(|| {
        for pod in site.kubectl(&["get", "pods", "-o", "name"]).lines() {
            site.try_kubectl(&["patch", pod, "--subresource=status", "--patch", ready]);
        }
        Some(site.field("service/shop", ".metadata.labels.version"))
            .filter(|version| version != "2")
            .map_or(Ok(()), Err)
    });
    assert_serves(&site, "2");
}

#[test]
fn images_of_old_versions_never_block_a_new_one() {
    test_support::require_root!();
    let hub = Hub::start();
    let site =
        hub.add_site_with("berlin", &hub.cluster.url(), &[], |flags| Cluster::up_on_small_disk("size=600m", flags));
    let mut random = StdRng::seed_from_u64(1);

    // The registry and the node would need 640 MiB.
    for version in 1..=8 {
        hub.publish(0, &large_shop(&hub, &version.to_string(), 40 << 20, &mut random), &[]);
    }
    assert_serves(&site, "8");
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Link,
    PowerInDownload,
    PowerInApply,
    FullDisk,
    HubRestart,
}

/// `CORACLE_FLEET_ROUNDS` makes the run longer.
#[test]
fn site_serves_a_whole_version_through_random_faults_and_ends_on_the_latest() {
    test_support::require_root!();
    const FAULTS: [Fault; 5] =
        [Fault::Link, Fault::PowerInDownload, Fault::PowerInApply, Fault::FullDisk, Fault::HubRestart];
    let rounds = std::env::var("CORACLE_FLEET_ROUNDS").map_or(15, |rounds| rounds.parse().expect("a number"));
    let mut random = StdRng::seed_from_u64(1);
    let mut hub = Hub::start();
    let link = Link::to(&hub.cluster.url());
    let mut site = hub.add_site_with("berlin", &link.url, &[], |flags| Cluster::up_on_small_disk("size=2g", flags));
    hub.publish(0, &shop("0"), &[]);
    let mut serving = "0".to_owned();

    for (round, fault) in (1..=rounds).zip(FAULTS.into_iter().cycle()) {
        let is_bad = random.random_bool(0.3);
        let version = format!("{}{round}", if is_bad { "bad-" } else { "" });
        let objects = large_shop(&hub, &version, BALLAST_BYTES, &mut random);
        let delay = Duration::from_millis(random.random_range(0..1500));

        // Only a power cut may fail a request.
        let has_power = !matches!(fault, Fault::PowerInDownload | Fault::PowerInApply);
        let traffic = has_power.then(|| Traffic::start(shop_address(&site), "/echo", Duration::from_millis(20)));
        let filler = site.data().join("filler");
        match fault {
            Fault::Link | Fault::PowerInDownload => link.cut_after(random.random_range(0..BALLAST_BYTES)),
            Fault::FullDisk => small_disk::fill(&filler),
            Fault::PowerInApply | Fault::HubRestart => {}
        }
        hub.publish(0, &objects, &["--no-wait"]);

        match fault {
            Fault::Link | Fault::PowerInDownload => {
                site.poll(|| link.is_down().then_some(()).ok_or_else(|| "the link is up".to_owned()));
                if !has_power {
                    cut_power(&mut site);
                }
                assert_serves(&site, &serving);
                link.repair();
            }
            Fault::PowerInApply => {
                thread::sleep(delay);
                cut_power(&mut site);
            }
            Fault::FullDisk => {
                thread::sleep(delay + Duration::from_secs(2));
                fs::remove_file(filler).unwrap();
            }
            Fault::HubRestart => {
                thread::sleep(delay);
                hub.cluster.kill();
                hub.cluster.start();
            }
        }

        hub.cluster.poll(|| match hub.status() {
            status if status["state"] == "Current" && !is_bad => Ok(()),
            status if status["state"] == "Failed" && is_bad && status["message"].to_string().contains("missing") => {
                Ok(())
            }
            status => Err(format!("{fault:?} with version {version}: {status}{}", site.last_logs())),
        });
        if !is_bad {
            serving = version;
        }
        assert_serves(&site, &serving);
        traffic.map(Traffic::stop);
    }
}
