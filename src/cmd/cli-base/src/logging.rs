//! The global options of the log.

use clap::{Args, ValueEnum};
use component_base::logs::{self, InvalidFilter};

use crate::heading;

const DEFAULT_LOG: &str = "warn";
const CLIENT_LOG: &str = "warn,kube=off,api_client=off,hyper=off,tower=off";

/// The options `--log` and `--log-format`.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Logging {
    /// Log level, or per-component filter such as `info,kubelet=debug`. `openraft` only logs errors unless the filter
    /// names it
    #[arg(long, global = true, env = "CORACLE_LOG", default_value = DEFAULT_LOG, value_name = "FILTER", help_heading = heading::LOGGING)]
    log: String,
    /// Log output format
    #[arg(long, global = true, env = "CORACLE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, help_heading = heading::LOGGING)]
    log_format: LogFormat,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl Logging {
    /// Installs the process's logger. `text` is the format that `--log-format text` selects.
    ///
    /// # Errors
    /// Fails if the filter is invalid.
    pub fn init(&self, text: logs::Format, is_daemon: bool) -> Result<(), InvalidFilter> {
        let format = match self.log_format {
            LogFormat::Text => text,
            LogFormat::Json => logs::Format::Json,
        };
        // A client reports failures in its own words, so the API client's log would repeat them.
        let is_quiet = !is_daemon && self.log == DEFAULT_LOG;
        logs::init(format, if is_quiet { CLIENT_LOG } else { &self.log })
    }
}
