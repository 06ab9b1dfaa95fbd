//! A node in a memory cgroup of 512 MiB. It requires root.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process,
};

use crate::{
    cluster::Cluster,
    manifest::Pod,
    poll::{TIMEOUT, poll},
};

/// A memory cgroup of version 1 or 2. It must outlive its cluster.
pub struct Cgroup {
    dir: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    pub fn new(name: &str) -> Self {
        let is_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        let own = fs::read_to_string("/proc/self/cgroup").expect("read the cgroups");
        let parent = own.lines().find_map(|line| Some(format!("memory{}", line.split_once(":memory:")?.1)));
        let dir =
            Path::new("/sys/fs/cgroup").join(parent.unwrap_or_default()).join(format!("{name}-{}", process::id()));

        fs::create_dir(&dir).expect("create the cgroup");
        let cgroup = Self { dir, is_v2 };
        let limit = if is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        fs::write(cgroup.dir.join(limit), "512M").expect("set the limit");
        cgroup
    }

    /// Starts a node that sees this as its root cgroup, as in a container. Eviction is all but disabled.
    pub fn start_cluster(&self, arguments: &[&str]) -> Cluster {
        let dir = self.dir.display();
        let root = if self.is_v2 { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/memory" };
        let script = format!("echo $$ > {dir}/cgroup.procs; mount --bind {dir} {root}");
        let cluster =
            Cluster::up_after_script(&script, &[&["--eviction-hard=memory.available<1Mi"], arguments].concat());
        let capacity = cluster.field("node/node", ".status.capacity.memory");
        assert!(matches!(capacity.as_str(), "524288Ki" | "512Mi"), "{capacity}");

        cluster.import("probe.wasm", "coracle.local/probe:v1");
        cluster.apply(&Pod::probe("neighbour", &["sleep", "86400000"]).container(guaranteed("16Mi")));
        cluster.wait_for("condition=Ready", "pod/neighbour");
        cluster
    }

    pub fn assert_nothing_else_was_killed(&self, cluster: &Cluster) {
        let file = if self.is_v2 { "memory.events" } else { "memory.oom_control" };
        let events = fs::read_to_string(self.dir.join(file)).expect("read the events");
        assert!(events.lines().any(|line| line == "oom_kill 0"), "{events}");
        assert_eq!(cluster.field("pod/neighbour", ".status.phase"), "Running");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // It is busy until the killed processes have exited.
        let _ = poll(TIMEOUT, || remove_cgroup(&self.dir));
    }
}

fn remove_cgroup(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            remove_cgroup(&path)?;
        }
    }
    fs::remove_dir(dir)
}

pub fn guaranteed(memory: &str) -> String {
    format!("resources: {{limits: {{cpu: 200m, memory: {memory}}}}}")
}
