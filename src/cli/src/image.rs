//! `coracle image`: manages a node's images through the CRI image service.

mod inspect;
mod progress;

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use cri::v1::{
    Image as RuntimeImage, ImageSpec, ImageStatusRequest, ListImagesRequest, PullImageRequest, RemoveImageRequest,
    image_service_client::ImageServiceClient,
};

use crate::{
    CliError,
    cluster::ClusterOptions,
    config::{self, Role},
    context::{print_hint, print_line},
    local_cluster::LocalCluster,
    push,
};

/// Subcommands of `coracle image`.
#[derive(Debug, Subcommand)]
pub enum Image {
    /// Push an image to the cluster registry, and print the reference to use in a Pod
    Push(push::Push),
    /// Import a .wasm file, a spin.toml or an OCI archive on this host's node, and make it available on all nodes under any name
    Import {
        /// File to import
        file: PathBuf,
        /// Image reference that Pods use for it
        #[arg(long, value_name = "REFERENCE")]
        name: String,
        /// Import on this node only
        #[arg(long, conflicts_with = "kubeconfig")]
        local: bool,
        /// Kubeconfig for publishing to the cluster registry. Defaults to one that belongs to this node's cluster
        #[arg(long, value_name = "FILE")]
        kubeconfig: Option<PathBuf>,
        #[command(flatten)]
        node: NodeSocket,
    },
    /// Show the imports and exports of a Wasm file or image, and what this host cannot provide
    Inspect(inspect::Inspect),
    /// List images
    List {
        /// Output format. Defaults to a table
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        node: NodeSocket,
    },
    /// Remove an image
    Rm {
        /// Image reference
        name: String,
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        node: NodeSocket,
    },
}

/// Options that select the cluster registry instead of this host's node.
#[derive(Debug, Args)]
pub struct Scope {
    /// Use the cluster registry instead of the node's image store
    #[arg(long, conflicts_with = "socket")]
    cluster: bool,
    /// Kubeconfig file to use with --cluster
    #[arg(long, value_name = "FILE", requires = "cluster")]
    kubeconfig: Option<PathBuf>,
}

/// Options that locate the node's CRI socket.
#[derive(Debug, Args)]
pub struct NodeSocket {
    /// Data directory of the `coracle up` or `coracle agent` running on this host
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// CRI socket of the runtime. Overrides --data-dir
    #[arg(long, value_name = "SOCKET")]
    socket: Option<PathBuf>,
}

impl NodeSocket {
    async fn images(&self) -> Result<ImageServiceClient<cri::Transport>, CliError> {
        Ok(cri::connect(&self.find().await?).images)
    }

    /// Finds the socket on which a runtime is listening.
    async fn find(&self) -> Result<PathBuf, CliError> {
        let candidates = self.candidates()?;
        for socket in &candidates {
            if cri::client::is_listening(socket).await {
                return Ok(socket.clone());
            }
        }
        let candidates: Vec<String> = candidates.iter().map(|socket| socket.display().to_string()).collect();
        Err(CliError::Usage(format!(
            "no runtime is listening at {}; check that the node is running and that --data-dir is correct",
            candidates.join(" or ")
        )))
    }

    /// Lists the sockets to try: `--socket`, or those in the given, configured or default data directories.
    fn candidates(&self) -> Result<Vec<PathBuf>, CliError> {
        if let Some(socket) = &self.socket {
            return Ok(vec![socket.clone()]);
        }

        let dirs = match &self.data_dir {
            Some(dir) => vec![dir.clone()],
            None => {
                let mut dirs = config::data_dirs(&[Role::Up, Role::Agent])?;
                dirs.extend(["coracle-data", "coracle-agent"].map(PathBuf::from));
                dirs.extend(LocalCluster::locate().map(|local| local.data_dir().to_owned()));
                dirs.dedup();
                dirs
            }
        };

        // The layouts of `coracle up` and of a standalone agent.
        let sockets = |dir: PathBuf| ["agent/runtime/cri.sock", "runtime/cri.sock"].map(|socket| dir.join(socket));
        Ok(dirs.into_iter().flat_map(sockets).collect())
    }
}

impl Image {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        match self {
            Self::Push(command) => command.run().await,
            Self::Inspect(command) => command.run().await,
            Self::Import { file, name, local, kubeconfig, node } => {
                import(&file, &name, &node).await?;
                if !local {
                    push::publish(&file, &name, &node.find().await?, kubeconfig.as_deref()).await;
                }
                Ok(())
            }
            Self::List { output, scope: Scope { cluster: true, kubeconfig }, node } => {
                push::list(&ClusterOptions::new(kubeconfig, node.data_dir), output.is_some()).await
            }
            Self::List { output, node, .. } => list(output.is_some(), &node).await,
            Self::Rm { name, scope: Scope { cluster: true, kubeconfig }, node } => {
                push::remove(&ClusterOptions::new(kubeconfig, node.data_dir), &name).await
            }
            Self::Rm { name, node, .. } => {
                let image = Some(ImageSpec { image: name.clone(), ..ImageSpec::default() });
                node.images().await?.remove_image(RemoveImageRequest { image }).await.map_err(runtime_error)?;
                print_line(&format!("removed {name}"));
                Ok(())
            }
        }
    }
}

fn runtime_error(status: tonic::Status) -> CliError {
    CliError::Usage(status.message().to_owned())
}

async fn import(file: &Path, name: &str, node: &NodeSocket) -> Result<(), CliError> {
    // The runtime has a different working directory, so the path must be absolute.
    let path = fs::canonicalize(file).map_err(CliError::file(file))?;
    let annotations = HashMap::from([(cri::labels::IMPORT_FILE.to_owned(), path.to_string_lossy().into_owned())]);
    let image = ImageSpec { image: name.to_owned(), annotations, ..ImageSpec::default() };
    let request = PullImageRequest { image: Some(image), ..PullImageRequest::default() };
    let mut images = node.images().await?;
    let progress = progress::show(images.clone(), name);
    let imported = tokio::select! {
        imported = images.pull_image(request) => imported.map_err(runtime_error)?.into_inner(),
        never = progress => match never {},
    };
    print_line(&format!("imported {name} as {}", imported.image_ref));

    // The import has succeeded, whether or not the runtime can describe the image.
    let reports = inspect::Report::of_image(&mut images, &imported.image_ref).await.ok().flatten();
    reports.iter().flatten().flat_map(inspect::Report::warnings).for_each(|warning| print_hint(&warning));
    Ok(())
}

/// Returns the verbose info of an image, or of its running pull.
async fn verbose_status(
    images: &mut ImageServiceClient<cri::Transport>,
    name: &str,
) -> Result<HashMap<String, String>, tonic::Status> {
    let image = Some(ImageSpec { image: name.to_owned(), ..ImageSpec::default() });
    Ok(images.image_status(ImageStatusRequest { image, verbose: true }).await?.into_inner().info)
}

async fn list(json: bool, node: &NodeSocket) -> Result<(), CliError> {
    let response = node.images().await?.list_images(ListImagesRequest::default()).await.map_err(runtime_error)?;
    let images = response.into_inner().images;
    if json {
        let items: Vec<_> = images
            .iter()
            .map(|image| {
                serde_json::json!({"id": image.id, "names": image.repo_tags, "digests": image.repo_digests, "bytes": image.size})
            })
            .collect();
        print_line(&serde_json::Value::from(items).to_string());
        return Ok(());
    }

    let width = images.iter().map(|image| display_name(image).len()).max().unwrap_or_default().max("NAME".len());
    print_line(&format!("{:width$}  {:>10}  ID", "NAME", "BYTES"));
    for image in &images {
        print_line(&format!("{:width$}  {:>10}  {}", display_name(image), image.size, image.id));
    }
    Ok(())
}

fn display_name(image: &RuntimeImage) -> &str {
    image.repo_tags.first().or(image.repo_digests.first()).map_or("<none>", String::as_str)
}
