//! Counts an instance's open files against its Pod's share of file descriptors.
//!
//! A stream keeps its file open after the guest has dropped the descriptor, so a permit follows the file itself. wasmtime does not
//! report when that closes. The permit is released at the next `open` or epoch tick, or with the instance.

use std::{fs::File, io, sync::Weak};

use crate::fairness::{Demand, OutOfDescriptors, Permit, PodDescriptors};

pub(crate) struct FilePermits {
    descriptors: PodDescriptors,
    _preopens: Option<Permit>,
    files: Vec<(Weak<File>, Permit)>,
}

impl FilePermits {
    pub fn new(descriptors: PodDescriptors, preopens: u32) -> Result<Self, OutOfDescriptors> {
        let preopens = (preopens > 0).then(|| descriptors.acquire(Demand::Continuation, preopens)).transpose()?;
        Ok(Self { descriptors, _preopens: preopens, files: Vec::new() })
    }

    /// Returns the permit to open one file, or `EMFILE`.
    pub fn acquire(&mut self) -> io::Result<Permit> {
        self.release_closed();
        Ok(self.descriptors.acquire(Demand::Continuation, 1)?)
    }

    /// Keeps `permit` for as long as `file` is open.
    pub fn attach(&mut self, file: Weak<File>, permit: Permit) {
        self.files.push((file, permit));
    }

    pub fn release_closed(&mut self) {
        self.files.retain(|(file, _)| file.strong_count() > 0);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn instances_share_descriptors_until_their_files_close() {
        let descriptors = PodDescriptors::with_capacity(3);
        let mut permits = FilePermits::new(descriptors.clone(), 2).expect("the preopens fit");
        let file = Arc::new(tempfile::tempfile().expect("a file"));
        let permit = permits.acquire().expect("a permit");
        permits.attach(Arc::downgrade(&file), permit);
        assert!(permits.acquire().is_err());
        assert!(FilePermits::new(descriptors, 1).is_err());

        drop(file);

        assert!(permits.acquire().is_ok());
    }
}
