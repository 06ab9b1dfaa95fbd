//! A simulated node for tests.

use std::{
    fs::File,
    os::{fd::OwnedFd, unix::fs::FileExt},
    sync::Arc,
};

use runtime_ipc::node_memory::Source;

use super::{MemoryBudget, NodeMemory};
use crate::Limits;

pub(super) const MIB: u64 = 1 << 20;

/// A node whose `/proc/meminfo` the test writes.
pub(super) struct TestNode {
    parent: Source,
    meminfo: File,
    capacity: u64,
}

impl TestNode {
    /// All of `capacity` is available at first.
    pub fn new(capacity: u64) -> Self {
        let parent = Source::open().expect("open the source");
        let node = Self { parent, meminfo: tempfile::tempfile().expect("create a file"), capacity };
        node.set_available(capacity);
        node
    }

    pub fn set_available(&self, bytes: u64) {
        let text = format!("MemTotal: {} kB\nMemAvailable: {:20} kB\n", self.capacity >> 10, bytes >> 10);
        self.meminfo.write_all_at(text.as_bytes(), 0).expect("write the file");
    }

    pub fn open_pipe(&self) -> OwnedFd {
        self.parent.open_pipe().expect("open the pipe")
    }

    /// Returns the view of another process that runs guests.
    pub fn process(&self) -> Arc<NodeMemory> {
        let meminfo = self.meminfo.try_clone().expect("duplicate the file");
        let source = Source::from_descriptors(vec![self.open_pipe(), meminfo.into()]).expect("two descriptors");
        NodeMemory::new(Arc::new(source)).expect("measure the node")
    }
}

impl MemoryBudget {
    /// Returns the budget of a container on a node with ample memory.
    pub fn with_limit(memory_bytes: Option<u64>) -> Arc<Self> {
        Self::new(TestNode::new(1 << 40).process(), Limits { memory_bytes, ..Limits::default() })
    }
}
