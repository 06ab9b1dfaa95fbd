//! The two clusters: a hub, which also runs apps, and a site that follows one of its channels.

use std::fs;

use crate::{
    cluster::Cluster,
    developer_loop::{cli, expect_exit},
};

pub const SITE: &str = "berlin";
pub const CHANNEL: &str = "till:stable";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Host {
    Hub,
    Site,
}

pub struct Fleet {
    pub hub: Cluster,
    site: Cluster,
}

impl Fleet {
    pub fn start() -> Self {
        let hub = Cluster::up();
        let (token, _) = expect_exit(0, &mut cli(&hub, &["token", "create", "--role=site", "--channel", CHANNEL]));
        let token_file = hub.data().join("site-token");
        fs::write(&token_file, token).expect("write token");

        let token_file = token_file.to_str().expect("a UTF-8 path");
        let site = Cluster::up_with(&[
            "--hub",
            &hub.url(),
            "--hub-token-file",
            token_file,
            "--site-name",
            SITE,
            "--hub-access",
        ]);
        let fleet = Self { hub, site };
        fleet.wait_for_connection();
        fleet
    }

    pub fn cluster(&self, host: Host) -> &Cluster {
        match host {
            Host::Hub => &self.hub,
            Host::Site => &self.site,
        }
    }

    pub fn cluster_mut(&mut self, host: Host) -> &mut Cluster {
        match host {
            Host::Hub => &mut self.hub,
            Host::Site => &mut self.site,
        }
    }

    /// A publisher does not wait for a site that is offline. After a crash the Site's status is stale, so a request must reach it too.
    pub fn wait_for_connection(&self) {
        self.hub.poll(|| {
            let output = self.hub.try_kubectl(&["get", "--raw", &format!("/sites/{SITE}/readyz")]);
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
        self.hub.wait_for("jsonpath={.status.connected}=true", &format!("site/{SITE}"));
    }
}
