//! `coracle image import`.

use std::{
    fs::{self, File, Permissions},
    io::{self, IsTerminal, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use clap::Args;
use cli_base::{
    CliError,
    cluster::ClusterSelector,
    output::{print_hint, print_line},
};
use client::push;
use cri::v1::ImageFsInfoRequest;
use images::blobs::Blobs;
use runtime_ipc::{import::import_images, protocol::ImportedImage, rpc::CallError};
use tempfile::NamedTempFile;

use super::{ImageServiceClient, NodeImageError, NodeSocket, inspect::Report, progress, runtime_error};
use crate::HostError;

type Client = ImageServiceClient<cri::Transport>;

/// Arguments of `coracle image import`.
#[derive(Debug, Args)]
pub struct Import {
    /// File to import, or - for standard input
    file: PathBuf,
    /// Image reference that Pods use for it. Selects one image if the archive has several. By default, all images keep
    /// the names that they have in the archive
    #[arg(long, value_name = "REFERENCE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Import on this node only
    #[arg(long, conflicts_with_all = ["kubeconfig", "context"])]
    local: bool,
    /// Kubeconfig for publishing to the cluster registry. Defaults to one that belongs to this node's cluster
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig to use for publishing
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    #[command(flatten)]
    node: NodeSocket,
}

impl Import {
    pub(super) async fn run(self) -> Result<(), HostError> {
        let socket = self.node.find().await?;
        let mut images = cri::connect(&socket).images;

        // The runtime and the publisher both read the file, which a pipe does not allow.
        let spooled = match self.open_stream()? {
            Some(stream) => Some(spool(&self.file, stream, &runtime_temporary_dir(&mut images).await?)?),
            None => None,
        };
        // The runtime has a different working directory, so the path must be absolute.
        let path = spooled.as_ref().map_or(self.file.as_path(), NamedTempFile::path);
        let path = fs::canonicalize(path).map_err(CliError::file(&self.file))?;

        let imported = self.import(&socket, images.clone(), &path).await?;
        for ImportedImage { name, id } in &imported {
            print_line(&format!("imported {name} as {id}"));
            // The import has succeeded, whether or not the runtime can describe the image.
            let reports = Report::of_image(&mut images, id).await.ok().flatten();
            reports.iter().flatten().flat_map(Report::warnings).for_each(|warning| print_hint(&warning));
        }

        if !self.local {
            let names: Vec<&str> = imported.iter().map(|image| image.name.as_str()).collect();
            let selector = ClusterSelector { kubeconfig: self.kubeconfig, context: self.context, local: false };
            push::publish(&path, &names, &socket, selector).await;
        }
        Ok(())
    }

    /// Opens the input unless it is a regular file or a directory.
    fn open_stream(&self) -> Result<Option<Box<dyn Read + Send>>, CliError> {
        if self.file == Path::new("-") {
            if io::stdin().is_terminal() {
                return Err(CliError::Usage("standard input is a terminal; pipe an archive into it".to_owned()));
            }
            return Ok(Some(Box::new(io::stdin())));
        }

        let metadata = fs::metadata(&self.file).map_err(CliError::file(&self.file))?;
        if metadata.is_file() || metadata.is_dir() {
            return Ok(None);
        }
        Ok(Some(Box::new(File::open(&self.file).map_err(CliError::file(&self.file))?)))
    }

    /// Imports the file at the absolute `path` into the runtime at `socket`, and shows the progress.
    async fn import(&self, socket: &Path, images: Client, path: &Path) -> Result<Vec<ImportedImage>, NodeImageError> {
        let label = if self.file == Path::new("-") { "standard input".into() } else { self.file.to_string_lossy() };
        let imported = tokio::select! {
            imported = import_images(socket, path, self.name.as_deref()) => imported,
            never = progress::show(images, self.name.as_deref().unwrap_or(&label)) => match never {},
        };

        let path = path.to_string_lossy().into_owned();
        imported.map_err(|error| match error {
            CallError::Connect(_, cause) if cause.kind() == io::ErrorKind::NotFound && socket.exists() => {
                NodeImageError::NoImportSocket
            }
            error => NodeImageError::Import { error, path, label: label.into_owned() },
        })
    }
}

/// Returns the directory for temporary files in the runtime's image store. Unlike `/tmp`, it is on a disk that has
/// space for images, and systemd's `PrivateTmp` does not hide it from the runtime.
async fn runtime_temporary_dir(images: &mut Client) -> Result<PathBuf, HostError> {
    let info = images.image_fs_info(ImageFsInfoRequest::default()).await.map_err(runtime_error)?.into_inner();
    let store = info.image_filesystems.into_iter().find_map(|usage| usage.fs_id);
    let store = store.ok_or(NodeImageError::NoImageStore)?;
    Ok(Blobs::temporary_dir(Path::new(&store.mountpoint)))
}

/// Copies `stream`, which is the content of `file`, to a temporary file in `dir`.
fn spool(file: &Path, mut stream: Box<dyn Read + Send>, dir: &Path) -> Result<NamedTempFile, HostError> {
    let mut spooled = NamedTempFile::new_in(dir).map_err(CliError::file(dir))?;
    // The directory is private, and the runtime may run as another user than this command.
    spooled.as_file().set_permissions(Permissions::from_mode(0o644)).map_err(CliError::file(dir))?;

    match io::copy(&mut stream, &mut spooled) {
        Ok(0) => Err(NodeImageError::EmptyInput(file.to_owned()).into()),
        Ok(_) => Ok(spooled),
        Err(source) => Err(CliError::System { action: "copy the input to the image store", source }.into()),
    }
}
