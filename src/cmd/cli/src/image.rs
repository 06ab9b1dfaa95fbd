//! `coracle image`: manages a node's images through its runtime.

mod import;
mod inspect;
mod progress;

use std::{collections::HashMap, path::PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use cli_base::{
    cluster::{ClusterOptions, ClusterSelector},
    local_cluster::LocalCluster,
    output::print_line,
};
use client::push;
use cri::v1::{
    Image as RuntimeImage, ImageSpec, ImageStatusRequest, ListImagesRequest, RemoveImageRequest,
    image_service_client::ImageServiceClient,
};
use daemon::Role;
use fs_utils::data_dir;
use runtime_ipc::rpc::CallError;

use crate::{HostError, config};

/// A failure of a command that uses this host's node.
#[derive(Debug, thiserror::Error)]
pub enum NodeImageError {
    /// No runtime listens on any of these sockets.
    #[error("no runtime is listening at {}; check that the node is running and that --data-dir is correct", either(.0))]
    NoRuntime(Vec<PathBuf>),
    /// A CRI call failed.
    #[error("{}", .0.message())]
    Runtime(tonic::Status),
    /// The runtime's `ImageFsInfo` is empty.
    #[error("the runtime reports no image store")]
    NoImageStore,
    /// The import failed. The message shows `label` for `path`, which may be a temporary copy of the user's input.
    #[error("{}", error.to_string().replace(path, label))]
    Import { error: CallError, path: String, label: String },
    /// The runtime serves CRI, but not the socket for imports.
    #[error(
        "failed to import: the runtime is from an earlier release, or is not Coracle's; restart the node with this binary"
    )]
    NoImportSocket,
    /// The input of an import is a pipe without data.
    #[error("failed to import {0}: the input is empty")]
    EmptyInput(PathBuf),
    /// The argument of `inspect` names nothing.
    #[error("{0} is neither a file nor a Wasm image on this node; see `coracle image list`")]
    UnknownTarget(String),
    /// The runtime's description of an image is malformed.
    #[error("failed to decode the interfaces of {name}: {cause}")]
    Interfaces { name: String, cause: serde_json::Error },
}

fn either(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" or ")
}

/// Subcommands of `coracle image`.
#[derive(Debug, Subcommand)]
pub enum Image {
    /// Push an image to the cluster registry, and print the reference to use in a Pod
    Push(push::Push),
    /// Import a .wasm file, a spin.toml or an image archive on this host's node, and make it available on all nodes
    Import(import::Import),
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
#[command(group = ArgGroup::new("selector").args(["kubeconfig", "context", "local"]).multiple(true).requires("cluster"))]
pub struct Scope {
    /// Use the cluster registry instead of the node's image store
    #[arg(long, conflicts_with = "socket")]
    cluster: bool,
    #[command(flatten)]
    selector: ClusterSelector,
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
    async fn images(&self) -> Result<ImageServiceClient<cri::Transport>, HostError> {
        Ok(cri::connect(&self.find().await?).images)
    }

    /// Finds the socket on which a runtime is listening.
    async fn find(&self) -> Result<PathBuf, HostError> {
        let candidates = self.candidates()?;
        for socket in &candidates {
            if cri::client::is_listening(socket).await {
                return Ok(socket.clone());
            }
        }
        Err(NodeImageError::NoRuntime(candidates).into())
    }

    /// Lists the sockets to try: `--socket`, or those in the given, configured or default data directories.
    fn candidates(&self) -> Result<Vec<PathBuf>, HostError> {
        if let Some(socket) = &self.socket {
            return Ok(vec![socket.clone()]);
        }

        let dirs = match &self.data_dir {
            Some(dir) => vec![dir.clone()],
            None => {
                let mut dirs = config::data_dirs(&[Role::Up, Role::Agent])?;
                dirs.extend([data_dir::SERVER_DEFAULT, data_dir::AGENT_DEFAULT].map(PathBuf::from));
                dirs.extend(LocalCluster::locate().map(|local| local.data_dir().to_owned()));
                dirs.dedup();
                dirs
            }
        };

        // The layouts of `coracle up` and of a standalone agent.
        let sockets = |dir: PathBuf| [dir.join(data_dir::AGENT), dir].map(|node| node.join(data_dir::CRI_SOCKET));
        Ok(dirs.into_iter().flat_map(sockets).collect())
    }
}

impl Image {
    pub(crate) async fn run(self) -> Result<(), HostError> {
        match self {
            Self::Push(command) => Ok(command.run().await?),
            Self::Inspect(command) => command.run().await,
            Self::Import(command) => command.run().await,
            Self::List { output, scope: Scope { cluster: true, selector }, node } => {
                Ok(push::list(&ClusterOptions::new(selector, node.data_dir), output.is_some()).await?)
            }
            Self::List { output, node, .. } => list(output.is_some(), &node).await,
            Self::Rm { name, scope: Scope { cluster: true, selector }, node } => {
                Ok(push::remove(&ClusterOptions::new(selector, node.data_dir), &name).await?)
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

fn runtime_error(status: tonic::Status) -> HostError {
    NodeImageError::Runtime(status).into()
}

/// Returns the verbose info of an image, or of its running pull.
async fn verbose_status(
    images: &mut ImageServiceClient<cri::Transport>,
    name: &str,
) -> Result<HashMap<String, String>, tonic::Status> {
    let image = Some(ImageSpec { image: name.to_owned(), ..ImageSpec::default() });
    Ok(images.image_status(ImageStatusRequest { image, verbose: true }).await?.into_inner().info)
}

async fn list(json: bool, node: &NodeSocket) -> Result<(), HostError> {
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

    let rows = || images.iter().flat_map(|image| display_names(image).into_iter().map(move |name| (name, image)));
    let width = rows().map(|(name, _)| name.len()).max().unwrap_or_default().max("NAME".len());
    print_line(&format!("{:width$}  {:>10}  ID", "NAME", "BYTES"));
    for (name, image) in rows() {
        print_line(&format!("{name:width$}  {:>10}  {}", image.size, image.id));
    }
    Ok(())
}

/// Returns the image's tags, or else one other name.
fn display_names(image: &RuntimeImage) -> Vec<&str> {
    if image.repo_tags.is_empty() {
        return vec![image.repo_digests.first().map_or("<none>", String::as_str)];
    }
    image.repo_tags.iter().map(String::as_str).collect()
}
