//! `coracle snapshot`: backs up and restores a cluster. Also the server's options for scheduled snapshots.

use std::{
    fs,
    io::Write,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use ::server::snapshot::{self, Entry, Header, PartialFile, Restore, Schedule};
use clap::{Args, Subcommand};
use component_base::{OsEntropy, SystemClock};
use fs_utils::disk_budget::DiskBudget;
use futures::AsyncReadExt;
use http::Request;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::{
    CliError,
    cluster::{ClusterOptions, local_server_dir},
    config::{self, Role},
    context::{print_hint, print_line},
    member::Output,
    shutdown, token,
};

/// Options for scheduled snapshots.
#[derive(Debug, Args, Clone)]
pub struct SnapshotOptions {
    /// Time between scheduled snapshots, such as 12h or 7d. Without it, none are taken
    #[arg(long, env = "CORACLE_SNAPSHOT_INTERVAL", value_name = "DURATION", value_parser = interval)]
    snapshot_interval: Option<Duration>,
    /// Number of scheduled snapshots to retain
    #[arg(long, env = "CORACLE_SNAPSHOT_RETENTION", default_value_t = 5, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    snapshot_retention: u16,
    /// Directory for snapshots. Defaults to snapshots/ under --data-dir
    #[arg(long, env = "CORACLE_SNAPSHOT_DIR", value_name = "DIR")]
    snapshot_dir: Option<PathBuf>,
}

impl SnapshotOptions {
    /// Returns the schedule, or `None` if scheduled snapshots are off.
    pub fn schedule(&self, data_dir: &Path) -> Option<Schedule> {
        self.snapshot_interval.filter(|interval| !interval.is_zero()).map(|interval| Schedule {
            dir: self.snapshot_dir.clone().unwrap_or_else(|| data_dir.join(snapshot::DEFAULT_DIR)),
            interval,
            retention: NonZeroUsize::new(self.snapshot_retention.into()).unwrap_or(NonZeroUsize::MIN),
        })
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = token::parse_ttl(text).map_err(|_| "expected a duration such as 30m, 12h or 7d")?;
    Ok(interval.unsigned_abs())
}

/// Subcommands of `coracle snapshot`.
#[derive(Debug, Subcommand)]
pub enum Snapshot {
    /// Save a snapshot of the running cluster, and print its path
    ///
    /// It contains the store, the key-value data, the CAs and the cluster registry's images, but no volumes. It is
    /// encrypted: restoring it needs the key in a server's server/encryption/keys.
    Save {
        /// A new file, or an existing directory. Defaults to the snapshot directory of the server on this host
        path: Option<PathBuf>,
        /// Kubeconfig file to use
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
        #[command(flatten)]
        server: LocalServer,
    },
    /// List snapshots, oldest first
    List {
        /// A directory or a single snapshot. Defaults to the snapshot directory of the server on this host
        path: Option<PathBuf>,
        /// Read each snapshot in full, and fail if one does not match its checksum
        #[arg(long)]
        verify: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Output::Table)]
        output: Output,
        #[command(flatten)]
        server: LocalServer,
    },
    /// Restore a snapshot as a cluster with one server
    ///
    /// Stop all servers first. The data directory may be new. If it has a server's state, that is moved aside.
    Restore {
        /// The snapshot
        file: PathBuf,
        /// Copy of a server's server/encryption/keys. Defaults to that file in the data directory
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// Proceed even if a server of the snapshot's cluster appears to be reachable
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        server: LocalServer,
    },
}

/// Selects the server on this host.
#[derive(Debug, Args)]
pub struct LocalServer {
    /// Data directory of the server on this host. Defaults to the one in the configuration file
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl LocalServer {
    fn data_dir(&self) -> Result<PathBuf, CliError> {
        self.data_dir.clone().map_or_else(local_server_dir, Ok)
    }

    fn snapshot_dir(&self) -> Result<PathBuf, CliError> {
        if let Some(dir) = std::env::var_os("CORACLE_SNAPSHOT_DIR").filter(|dir| !dir.is_empty()) {
            return Ok(dir.into());
        }
        if let Some(dir) = config::paths("snapshot-dir", &[Role::Server, Role::Up])?.into_iter().next() {
            return Ok(dir);
        }

        let data_dir = self.data_dir()?;
        if !::server::has_state(&data_dir) {
            let data_dir = data_dir.display();
            return Err(CliError::Usage(format!("no server found in {data_dir}; pass a path, or --data-dir")));
        }
        Ok(data_dir.join(snapshot::DEFAULT_DIR))
    }
}

impl Snapshot {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        match self {
            Self::Save { path, kubeconfig, server } => {
                let (dir, file) = match path {
                    Some(path) => split_target(&path)?,
                    None => (server.snapshot_dir()?, None),
                };
                let cluster = ClusterOptions::new(kubeconfig, server.data_dir);
                // Dropping the download deletes its partial file.
                tokio::select! {
                    saved = save(&cluster, &dir, file) => saved,
                    () = shutdown::listen()? => Err(CliError::Exit(shutdown::INTERRUPTED)),
                }
            }
            Self::List { path, verify, output, server } => {
                let entries = match path {
                    Some(path) => snapshot::list(&path)?,
                    None => match server.snapshot_dir()? {
                        dir if dir.try_exists().is_ok_and(|exists| !exists) => Vec::new(),
                        dir => snapshot::list(&dir)?,
                    },
                };
                list(entries, verify, output)
            }
            Self::Restore { file, key_file, force, server } => {
                let (clock, entropy) = (Arc::new(SystemClock), Arc::new(OsEntropy));
                restore(Restore { file, data_dir: server.data_dir()?, key_file, force, clock, entropy }).await
            }
        }
    }
}

/// Returns the directory to save into, and the file unless `path` is that directory.
fn split_target(path: &Path) -> Result<(PathBuf, Option<PathBuf>), CliError> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Ok((path.to_owned(), None));
    }
    if fs::symlink_metadata(path).is_ok() {
        return Err(CliError::Usage(format!("{} already exists; choose another name, or a directory", path.display())));
    }

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok((dir.to_owned(), Some(path.to_owned())))
}

async fn save(cluster: &ClusterOptions, dir: &Path, file: Option<PathBuf>) -> Result<(), CliError> {
    let request = Request::post(snapshot::PATH).body(Vec::new()).map_err(|error| CliError::Usage(error.to_string()))?;
    let mut body = pin!(cluster.client()?.request_stream(request).await?);

    let mut partial = PartialFile::create(dir, &format!("manual-{}", std::process::id()), DiskBudget::default())?;
    let mut buffer = vec![0; 256 << 10];
    loop {
        match body.read(&mut buffer).await {
            Ok(0) => break,
            Ok(count) => partial.write_all(&buffer[..count]).map_err(CliError::file(dir))?,
            Err(source) => return Err(CliError::System { action: "download the snapshot", source }),
        }
    }

    let header = snapshot::verify(partial.path())?;
    let file = file.unwrap_or_else(|| dir.join(snapshot::manual_name(&header)));
    partial.persist(&file)?;

    print_line(&file.display().to_string());
    print_hint(&format!(
        "Restoring it needs encryption key {}. Keep a copy of a server's server/encryption/keys apart from it.",
        header.key
    ));
    warn_about_missing_blobs(&header);
    Ok(())
}

fn list(mut entries: Vec<Entry>, verify: bool, output: Output) -> Result<(), CliError> {
    for entry in entries.iter_mut().filter(|_| verify) {
        entry.header = snapshot::verify(&entry.path);
    }

    match output {
        Output::Json => print_line(&json!({"snapshots": entries.iter().map(to_json).collect::<Vec<_>>()}).to_string()),
        Output::Table => print_table(&entries),
    }

    match entries.iter().filter(|entry| entry.header.is_err()).count() {
        failed @ 1.. if verify => Err(CliError::Usage(format!("{failed} of {} failed verification", entries.len()))),
        _ => Ok(()),
    }
}

fn to_json(entry: &Entry) -> Value {
    let mut value = entry.header.as_ref().map_or_else(|error| json!({"error": error.to_string()}), |it| json!(it));
    value["path"] = entry.path.to_string_lossy().into();
    value["size"] = entry.size.into();
    value
}

fn print_table(entries: &[Entry]) {
    print_line(&format!("{:<22}{:<18}{:<12}{:<18}PATH", "CREATED", "REVISION", "SIZE", "KEY"));
    for Entry { path, size, header } in entries {
        let (path, size) = (path.display(), HumanBytes(*size).to_string());
        print_line(&match header {
            Ok(Header { created, revision, key, .. }) => {
                format!("{:<22}{revision:<18}{size:<12}{:<18}{path}", format!("{created:.0}"), key.to_string())
            }
            Err(error) => format!("{:<22}{:<18}{size:<12}{:<18}{path}: {error}", "-", "-", "-"),
        });
    }
}

async fn restore(restore: Restore) -> Result<(), CliError> {
    let data_dir = restore.data_dir.clone();
    let restored = restore.run().await?;
    print_line(&format!("restored the snapshot of {:.0} into {}", restored.header.created, data_dir.display()));
    warn_about_missing_blobs(&restored.header);

    if let Some(replaced) = restored.replaced {
        print_hint(&format!("The previous state is in {}. Delete it once the cluster works.", replaced.display()));
    }
    print_hint("Start the server.");
    if restored.servers > 1 {
        print_hint("It is the only member. Never start the other servers with their old data.");
        print_hint("Move their server/ directories away, then join them again with `coracle member add`.");
    }
    Ok(())
}

fn warn_about_missing_blobs(header: &Header) {
    if header.missing_blobs > 0 {
        print_hint(&format!(
            "warning: the snapshot lacks {} of the cluster registry's files, which no reachable server had. Push their \
            images again.",
            header.missing_blobs
        ));
    }
}
