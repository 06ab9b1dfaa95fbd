//! `coracle snapshot restore`.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::Args;
use cli_base::output::{print_hint, print_line};
use component_base::{OsEntropy, SystemClock, errors::printable};
use fs_utils::disk_budget::DiskBudget;
use server::snapshot::{self, PartialFile};

use super::{LocalServer, warn_about_missing_blobs};
use crate::HostError;

/// A download with volumes is kept in the data directory under this name, for `restore-volumes`.
const DOWNLOAD_NAME: &str = "downloaded.snapshot";

#[derive(Debug, Args)]
pub struct Source {
    /// The snapshot's path or s3:// URL. The URL of a prefix selects its newest snapshot
    pub file: PathBuf,
    /// Copy of a server's server/encryption/keys. Defaults to that file in the data directory
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) server: LocalServer,
}

#[derive(Debug, Args)]
pub struct Restore {
    #[command(flatten)]
    source: Source,
    /// Proceed even if a server of the snapshot's cluster appears to be reachable
    #[arg(long)]
    force: bool,
}

impl Source {
    /// Returns the snapshot's path. One in S3 is downloaded into `dir`, and exists as long as the second value.
    pub async fn fetch(&self, dir: &Path) -> Result<(PathBuf, Option<PartialFile>), HostError> {
        let Some(bucket) = self.server.bucket(Some(&self.file))? else { return Ok((self.file.clone(), None)) };

        let mut download =
            PartialFile::create(dir, &format!("download-{}", std::process::id()), DiskBudget::default())?;
        let snapshot::Download { url, warnings } = bucket.download_newest(&mut download).await?;
        print_hint(&format!("downloaded {}", printable(&url)));
        for warning in warnings {
            print_hint(&printable(&format!("warning: {warning}")));
        }
        Ok((download.path().to_owned(), Some(download)))
    }
}

impl Restore {
    pub async fn run(self) -> Result<(), HostError> {
        let data_dir = self.source.server.data_dir()?;
        let (mut file, download) = self.source.fetch(&data_dir).await?;
        let restore = snapshot::Restore {
            file: file.clone(),
            data_dir: data_dir.clone(),
            key_file: self.source.key_file,
            force: self.force,
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
        };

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

        if restored.header.volumes > 0 {
            if let Some(download) = download {
                file = data_dir.join(DOWNLOAD_NAME);
                download.persist(&file)?;
            }
            print_hint(&format!("Once the nodes run, use `coracle snapshot restore-volumes {}`.", file.display()));
        }
        Ok(())
    }
}
