//! Explains TLS failures in the container's log, because a guest gets only an error code.

use std::{io, sync::Arc};

use cri::log::CriLog;
use parking_lot::Mutex;
use wasm_capabilities::explain_tls_error;

use crate::container::environment::report_to;

pub(super) struct FailureLog {
    log: Arc<CriLog>,
    /// The last failure in the log, which is not repeated.
    last: Mutex<String>,
}

impl FailureLog {
    pub fn new(log: Arc<CriLog>) -> Arc<Self> {
        Arc::new(Self { log, last: Mutex::default() })
    }

    pub fn report(&self, failure: String) {
        let mut last = self.last.lock();
        if *last != failure {
            report_to(&self.log, &failure);
            *last = failure;
        }
    }

    /// Reports `error` if it is a TLS failure with a known fix.
    pub fn explain(&self, host: &str, error: &io::Error) {
        if let Some(explanation) = explain_tls_error(error) {
            self.report(format!("failed to connect to {host}: {explanation}"));
        }
    }
}
