//! The server's audit logging options, which have kube-apiserver's names.

use std::path::PathBuf;

use clap::Args;
use cli_base::{CliError, heading};
use server::{AuditConfig, AuditRotation};

/// Options for audit logging.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::AUDIT)]
pub struct AuditOptions {
    /// File with the audit Policy (audit.k8s.io/v1) that selects the requests to log. Requires --audit-log-path
    #[arg(long, env = "CORACLE_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// File to write audit events to, or - for standard output. Requires --audit-policy-file
    #[arg(long, env = "CORACLE_AUDIT_LOG_PATH", value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Size in MiB at which the audit log is rotated; 0 never rotates it
    #[arg(long, env = "CORACLE_AUDIT_LOG_MAXSIZE", default_value_t = 100, value_name = "MIB")]
    audit_log_maxsize: u32,
    /// Number of rotated audit logs to retain; 0 is unlimited
    #[arg(long, env = "CORACLE_AUDIT_LOG_MAXBACKUP", default_value_t = 10, value_name = "COUNT")]
    audit_log_maxbackup: usize,
    /// Days to retain a rotated audit log; 0 is unlimited
    #[arg(long, env = "CORACLE_AUDIT_LOG_MAXAGE", default_value_t = 0, value_name = "DAYS")]
    audit_log_maxage: u32,
}

impl AuditOptions {
    /// Returns the configuration, or `None` if audit logging is off.
    ///
    /// # Errors
    /// Fails if only one of the policy and the log is set.
    pub fn config(&self) -> Result<Option<AuditConfig>, CliError> {
        let rotation = AuditRotation {
            max_bytes: u64::from(self.audit_log_maxsize) << 20,
            max_backups: self.audit_log_maxbackup,
            max_age_days: self.audit_log_maxage,
        };
        match (self.audit_policy_file.clone(), self.audit_log_path.clone()) {
            (Some(policy_file), Some(log_path)) => Ok(Some(AuditConfig { policy_file, log_path, rotation })),
            (None, None) => Ok(None),
            _ => {
                Err(CliError::Usage("audit logging requires both --audit-policy-file and --audit-log-path".to_owned()))
            }
        }
    }
}
