//! Chooses a project's target: Wasm if the project can run there, and otherwise Linux.

use std::path::Path;

use super::{
    files, is_front_end, site,
    wrangler::{Wrangler, generated},
};
use crate::{
    Error, Progress, Reporter, Warning,
    build::{BuildError, check_wasm},
    detect::{
        Language, Project,
        javascript::{depends_on, node_server, site_builder},
        linux::{DOCKERFILE, LinuxProject, Stack},
        read_package,
    },
};

/// Returns the reason why the project needs the Linux target, if it does. `project` is `None` if its language is unknown.
pub async fn linux_reason(
    dir: &Path,
    project: Option<&Project>,
    name: &str,
    reporter: &Reporter,
) -> Result<Option<String>, Error> {
    let Some(linux) = LinuxProject::detect(dir) else { return Ok(None) };
    let Some(project) = project else { return Ok(Some(format!("the project has only a {DOCKERFILE}"))) };
    let is_component = files(dir, "wit").next().is_some() || matches!(project, Project::Spin(_) | Project::Binary(_));
    // The Worker that OpenNext builds needs more of Node.js than the adapter has.
    let is_next = read_package(dir).is_ok_and(|package| depends_on(&package, "next"));
    let is_worker = Wrangler::read(dir)?.is_some_and(|wrangler| !is_next || wrangler.main.is_none());
    if is_component || is_worker || generated::is_expected(dir) {
        return Ok(None);
    }

    if let Stack::Dockerfile(_) = linux.stack {
        reporter.report(Progress::DockerfileUnused);
    }
    if linux.stack == Stack::Node {
        let package = read_package(dir)?;
        // A site may have a server for its development.
        let is_started = package["scripts"]["start"].as_str().is_some_and(|line| !line.contains("serve "));
        let is_front_end = is_front_end(dir, project)?;
        let is_site = matches!(project, Project::Site(_)) || (is_front_end && site_builder(&package).is_some());
        if let Some(server) =
            node_server(&package).filter(|_| !is_site || (is_started && !depends_on(&package, "react-scripts")))
        {
            return Ok(Some(format!("{server} is a server for Node.js")));
        }
        if is_front_end {
            return Ok(match site::describe(dir, &package) {
                Err(Error::Build(BuildError::Unsupported(reason))) => Some(reason),
                Err(_) if is_started => Some("the `start` script runs Node.js".to_owned()),
                _ => None,
            });
        }
    }

    if matches!(project, Project::Directory(_, Language::Rust) | Project::Adapted { .. }) {
        match check_wasm(project, name, reporter).await {
            Ok(()) => {}
            Err(Error::Build(BuildError::Unsupported(reason))) => return Ok(Some(reason)),
            Err(error) => reporter.report(Warning::WasmUnchecked(error)),
        }
    }
    Ok(None)
}
