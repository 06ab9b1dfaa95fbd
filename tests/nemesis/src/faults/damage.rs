//! Damages a server's store, as failing flash does, and waits for the server to rebuild it.

use std::{fs, io, path::Path};

use rand::{RngExt, rngs::StdRng};

use super::Nemesis;
use crate::cluster::{Host, Server};

impl Nemesis {
    /// Other faults go on meanwhile, so a second server can fail during the rebuild.
    pub(super) async fn damage_store(&self, server: Server, random: &mut StdRng) -> Result<(), String> {
        let cluster = &*self.cluster;
        let host = Host::Server(server);
        let others: Vec<_> = (0..self.servers).filter(|other| *other != server).collect();
        let old_id = cluster.wait_until_voter(server, &others).await?;

        cluster.power_off(host).await?;
        let damage = damage(&cluster.data(server).join("server/store"), random);
        cluster.annotate_logs(&format!(
            "{host}: {}",
            damage.map_err(|error| format!("failed to damage the store: {error}"))?
        ));
        cluster.start(host, None).await?;

        // With only two copies, the cluster would not survive the next loss of one.
        cluster.wait_until_promoted(server, &others, Some(old_id)).await?;
        Ok(())
    }
}

/// Makes one of the changes that a server must notice when it starts, and describes it.
fn damage(store: &Path, random: &mut StdRng) -> io::Result<&'static str> {
    let current = store.join("db/CURRENT");
    let manifest = store.join("db").join(fs::read_to_string(&current)?.trim());
    Ok(match random.random_range(0..4) {
        0 => fs::write(current, "").map(|()| "emptied CURRENT")?,
        1 => fs::remove_file(current).map(|()| "deleted CURRENT")?,
        2 => fs::write(manifest, "").map(|()| "emptied the MANIFEST")?,
        _ => fs::remove_dir_all(store).map(|()| "deleted the store")?,
    })
}
