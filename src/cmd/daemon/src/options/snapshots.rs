//! The server's options for scheduled snapshots.

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use cli_base::{CliError, heading, values::parse_ttl};
use server::snapshot::{self, S3Settings, Schedule, Scheduling};

/// Options for scheduled snapshots.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::SNAPSHOTS)]
pub struct SnapshotOptions {
    /// Time between scheduled snapshots, such as 12h or 7d. 0 turns them off. Defaults to 12h
    #[arg(long, env = "CORACLE_SNAPSHOT_INTERVAL", value_name = "DURATION", value_parser = interval)]
    snapshot_interval: Option<Duration>,
    /// Number of scheduled snapshots to retain
    #[arg(long, env = "CORACLE_SNAPSHOT_RETENTION", default_value_t = 5, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    snapshot_retention: u16,
    /// Directory for snapshots. Defaults to snapshots/ under --data-dir
    #[arg(long, env = "CORACLE_SNAPSHOT_DIR", value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
    /// Include the data of local PersistentVolumes in scheduled snapshots
    #[arg(long, env = "CORACLE_SNAPSHOT_VOLUMES")]
    snapshot_volumes: bool,
    /// Also upload scheduled snapshots to s3://BUCKET/PREFIX
    #[arg(long, env = "CORACLE_SNAPSHOT_S3_URL", value_name = "URL")]
    snapshot_s3_url: Option<s3::Location>,
    /// File that sets AWS_ACCESS_KEY_ID and the other variables for S3. Defaults to the environment
    #[arg(long, env = "CORACLE_SNAPSHOT_S3_ENV_FILE", value_name = "FILE")]
    snapshot_s3_env_file: Option<PathBuf>,
}

impl SnapshotOptions {
    /// Returns the schedule. Bad credentials are no error here, because they must not keep a server from starting.
    pub fn schedule(&self, data_dir: &Path) -> Result<Scheduling, CliError> {
        let env_file = self.snapshot_s3_env_file.clone();
        let s3 = self.snapshot_s3_url.clone().map(|location| S3Settings { location, env_file });
        if s3.as_ref().is_some_and(S3Settings::is_snapshot) {
            return Err(CliError::Usage("--snapshot-s3-url must be a bucket or a prefix, not one snapshot".to_owned()));
        }
        if self.snapshot_interval.is_none() && (s3.is_some() || self.snapshot_volumes) {
            return Err(CliError::Usage(
                "--snapshot-s3-url and --snapshot-volumes need --snapshot-interval".to_owned(),
            ));
        }

        let schedule = Schedule {
            dir: self.snapshot_dir.clone().unwrap_or_else(|| data_dir.join(snapshot::DEFAULT_DIR)),
            interval: self.snapshot_interval.unwrap_or(snapshot::DEFAULT_INTERVAL),
            retention: NonZeroUsize::new(self.snapshot_retention.into()).unwrap_or(NonZeroUsize::MIN),
            volumes: self.snapshot_volumes,
            s3,
        };
        Ok(match self.snapshot_interval {
            None => Scheduling::Default(schedule),
            Some(Duration::ZERO) => Scheduling::Off,
            Some(_) => Scheduling::Configured(schedule),
        })
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = parse_ttl(text).map_err(|_| "expected a duration such as 30m, 12h or 7d")?;
    Ok(interval.unsigned_abs())
}
