//! Builds a project's Dockerfile with Docker, Podman or Buildah.
//!
//! The engine gets a copy of the files that the filter selects, because engines differ in the ignore files that they read.

use std::{fs, io, path::Path, process::Stdio};

use build_context::{Filter, Listing, Omission, Symlinks};
use images::ExtractedArchive;
use rollout::linux_pod::USER;
use serde_json::Value;
use tokio::process::Command;

use super::{APP_DIR, Context, image::Image, layer::Tree, layer_reader};
use crate::{
    Error, Progress, Warning,
    build::{BuildError, Step, project_files, with_outputs},
    platform,
};

const ENGINES: [&str; 3] = ["docker", "podman", "buildah"];
const INSTALL_ENGINE: &str = "a Dockerfile needs one of them installed and running";
/// The engine would apply these again, also to the build's outputs and to `build.include`.
const IGNORE_FILES: [&str; 2] = [".containerignore", ".dockerignore"];

/// Returns the image of each architecture. Their blobs are in `scratch`.
pub async fn build(context: &mut Context<'_>, file: &Path, scratch: &Path) -> Result<Vec<Image>, Error> {
    let Context { name, options, reporter, .. } = *context;
    let engine = find_engine().await?;

    let filter = Filter { dockerfile: Some(file.to_owned()), ..with_outputs(&context.filter) };
    let select = |entry: &build_context::Entry<'_>| Ok::<_, Error>(!IGNORE_FILES.contains(&entry.path));
    let mut listing = filter.walk(&filter.project, Symlinks::Keep, select)?;
    project_files::screen(&filter, &mut listing, reporter)?;

    let dir = &scratch.join("context");
    copy_files(&listing, dir).map_err(Error::file(dir))?;
    context.shipped = listing.files.keys().cloned().collect();
    let copy = scratch.join("Dockerfile");
    fs::copy(file, &copy).map_err(Error::file(file))?;

    let mut images = Vec::new();
    for architecture in &options.architectures {
        let tag = format!("localhost/coracle-{name}:{architecture}");
        let platform = format!("--platform=linux/{architecture}");
        let mut build = Step::new(dir, engine, &["build", &platform, "--tag", &tag], INSTALL_ENGINE);
        build.command.arg("--file").arg(&copy).arg(".").env("DOCKER_BUILDKIT", "1").env("BUILDAH_LAYERS", "true");
        let result = build.run(reporter).await;
        if result.is_err() && listing.omitted.values().any(|omission| matches!(omission, Omission::Ignored(_))) {
            reporter.report(Progress::DockerfileFailed);
        }
        result?;

        // Buildah would split an absolute path of Windows at its colon.
        let save: &[&str] = match engine {
            "buildah" => &["push", "--quiet", &tag, "oci-archive:image.tar"],
            _ => &["save", "--output=image.tar", &tag],
        };
        Step::new(scratch, engine, save, INSTALL_ENGINE).exchange(&[]).await?;

        let archive = scratch.join("image.tar");
        let layout = scratch.join(architecture);
        let built = ExtractedArchive::open(&archive, &layout)?.image(&tag)?;
        fs::remove_file(&archive).map_err(Error::file(&archive))?;

        let mut image = Image::read(&tag, built.manifests(), &layout, architecture)?;
        image.layer_paths().try_for_each(|layer| layer_reader::check(&filter, layer))?;
        adapt(context, &mut image).await?;
        images.push(image);
    }
    Ok(images)
}

fn copy_files(listing: &Listing, dir: &Path) -> io::Result<()> {
    let prepare = |path: &str| {
        let copy = dir.join(path);
        fs::create_dir_all(copy.parent().unwrap_or(dir)).map(|()| copy)
    };

    fs::create_dir(dir)?;
    for path in &listing.empty_dirs {
        fs::create_dir_all(dir.join(path))?;
    }
    for (path, file) in &listing.files {
        fs::copy(&file.host, prepare(path)?)?;
    }
    for (path, target) in &listing.symlinks {
        platform::symlink(target, prepare(path)?)?;
    }
    Ok(())
}

/// Returns the first engine that works. Docker's client is often installed without a daemon.
async fn find_engine() -> Result<&'static str, BuildError> {
    for engine in ENGINES {
        let status = Command::new(engine).arg("info").stdout(Stdio::null()).stderr(Stdio::null()).status().await;
        if status.is_ok_and(|status| status.success()) {
            return Ok(engine);
        }
    }
    Err(BuildError::MissingTool { tool: "Docker, Podman or Buildah".to_owned(), fix: INSTALL_ENGINE })
}

/// Gives the image the port, a numeric user other than root, and the symlinks to volumes.
async fn adapt(context: &Context<'_>, image: &mut Image) -> Result<(), Error> {
    let field = |name| image.config.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let user = field("User");
    let working_dir = field("WorkingDir");

    let mounts = &context.options.mounts;
    let is_in_app_dir = |path: &str| Path::new(path).starts_with(APP_DIR);
    if Path::new(&working_dir) != Path::new(APP_DIR) && mounts.linked_files().next().is_some() {
        let reason = format!("`files` of a volume need `WORKDIR {APP_DIR}` in the Dockerfile");
        return Err(BuildError::Settings(reason).into());
    }
    if let Some(path) = mounts.mount_paths().find(|path| is_in_app_dir(path) && !is_in_app_dir(&working_dir)) {
        context.reporter.report(Warning::VolumeOutsideWorkdir { path: path.to_owned(), working_dir });
    }

    let mut links = Tree::default();
    for (file, destination) in mounts.linked_files() {
        super::sources::add_link(&mut links, file, &destination);
    }
    if mounts.linked_files().next().is_some() {
        image.push(links.into_layer(&context.cache).await?);
    }

    // The kubelet cannot verify that a name is not root's.
    let name = user.split(':').next().unwrap_or_default();
    let ids = if name.parse::<u32>().is_ok() { Some(user.clone()) } else { look_up_user(image, name) };
    let ids = ids.filter(|ids| ids.split(':').next() != Some("0")).unwrap_or_else(|| {
        context.reporter.report(Warning::RootUser);
        format!("{USER}:{USER}")
    });
    image.set("User", ids);
    image.set_env("PORT", &context.port().to_string());
    Ok(())
}

/// Returns `UID:GID` from the image's `/etc/passwd`.
fn look_up_user(image: &Image, name: &str) -> Option<String> {
    if name.is_empty() {
        return None;
    }

    let passwd = image.layer_paths().rev().find_map(|layer| layer_reader::read_passwd(layer).ok()?)?;
    let mut users = passwd.lines().map(|line| Vec::from_iter(line.split(':')));
    Some(users.find(|fields| fields[0] == name)?.get(2..4)?.join(":"))
}
