//! `coracle image inspect`: the imports and exports of Wasm binaries, and what this host cannot provide.

use std::{collections::BTreeMap, path::Path};

use clap::Args;
use cli_base::output::print_line;
use client::ClientError;
use component_base::errors::{error_chain, printable};
use images::{Format, Interface, Kind, package::Artifact};
use serde::Serialize;

use super::{ImageServiceClient, NodeImageError, NodeSocket, runtime_error, verbose_status};
use crate::HostError;

/// Arguments of `coracle image inspect`.
#[derive(Debug, Args)]
pub struct Inspect {
    /// A .wasm file, a spin.toml or its directory, or an image on this node
    #[arg(value_name = "FILE|IMAGE")]
    target: String,
    /// Output format. Defaults to text
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    node: NodeSocket,
}

/// The findings for one binary.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    name: String,
    #[serde(flatten)]
    interface: Interface,
    /// Imports that are linked to stubs.
    unsupported_imports: Vec<String>,
    /// The reason why the binary cannot start.
    error: Option<String>,
}

impl Inspect {
    pub(super) async fn run(self) -> Result<(), HostError> {
        let reports = self.reports().await?;
        if self.output.is_some() {
            print_line(&serde_json::json!(reports).to_string());
        } else {
            print_line(&reports.iter().map(Report::text).collect::<Vec<_>>().join("\n\n"));
        }
        Ok(())
    }

    async fn reports(&self) -> Result<Vec<Report>, HostError> {
        let target = &self.target;
        let path = Path::new(&self.target);
        if path.exists() || target.starts_with(['.', '/']) || target.ends_with(".wasm") || target.ends_with(".toml") {
            return Ok(Report::of_artifact(&Artifact::from_path(path).map_err(ClientError::from)?));
        }

        let reports = Report::of_image(&mut self.node.images().await?, target).await?;
        Ok(reports.ok_or_else(|| NodeImageError::UnknownTarget(target.clone()))?)
    }
}

impl Report {
    /// Returns `None` if the node has no Wasm image of that name.
    pub async fn of_image(
        images: &mut ImageServiceClient<cri::Transport>,
        name: &str,
    ) -> Result<Option<Vec<Self>>, HostError> {
        let info = verbose_status(images, name).await.map_err(runtime_error)?;
        let Some(json) = info.get(cri::labels::IMAGE_INTERFACES) else { return Ok(None) };
        let invalid = |cause| NodeImageError::Interfaces { name: name.to_owned(), cause };
        Ok(Some(Self::all(serde_json::from_str(json).map_err(invalid)?)))
    }

    /// With the binaries at hand, the names and types of imported functions are checked too.
    fn of_artifact(artifact: &Artifact) -> Vec<Self> {
        let mut reports = Self::all(artifact.interfaces.clone());
        for report in reports.iter_mut().filter(|report| report.error.is_none()) {
            let error = artifact.binary(&report.name).and_then(|blob| runtime::check_types(&blob.content).err());
            report.error = error.map(|error| error_chain(&error));
        }
        reports
    }

    fn all(interfaces: BTreeMap<String, Interface>) -> Vec<Self> {
        let report = |(name, interface): (String, Interface)| Self {
            name,
            unsupported_imports: runtime::unsupported_imports(&interface.imports),
            error: runtime::check_exports(&interface.exports).err().map(|error| error.to_string()),
            interface,
        };
        interfaces.into_iter().map(report).collect()
    }

    /// Returns one line for each kind of problem.
    pub fn warnings(&self) -> Vec<String> {
        let stubs = (!self.unsupported_imports.is_empty()).then(|| {
            let imports = self.unsupported_imports.join(", ");
            format!("{} has imports that this host does not provide; calls to them fail: {imports}", self.name)
        });
        let error = self.error.as_ref().map(|error| format!("{} cannot start: {error}", self.name));
        error.into_iter().chain(stubs).map(|line| printable(&format!("warning: {line}"))).collect()
    }

    fn text(&self) -> String {
        let format = match self.interface.format {
            Format::Module => "core module",
            Format::Component => "component",
        };
        let kind = match self.interface.kind() {
            Some(Kind::Http) => "HTTP handler",
            Some(Kind::Command) => "command",
            Some(Kind::Events) => "message or cron handler",
            None => "no entry point",
        };

        let mut lines = vec![format!("{}: {format}, {kind}", self.name)];
        for (title, names) in [
            ("Exports", &self.interface.exports),
            ("Imports", &self.interface.imports),
            ("Not provided by this host (calls fail)", &self.unsupported_imports),
        ] {
            lines.push(format!("{title}:{}", if names.is_empty() { " none" } else { "" }));
            lines.extend(names.iter().map(|name| format!("  {name}")));
        }
        lines.extend(self.error.iter().map(|error| format!("Cannot start: {error}")));
        lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_every_unsupported_import() {
        let imports = ["wasi_snapshot_preview1::fd_write", "env::a", "env::\x1b[2J"].map(String::from).to_vec();
        let interface = Interface { format: Format::Module, imports, exports: vec!["_start".to_owned()] };
        let report = Report::all(BTreeMap::from([("app".to_owned(), interface)])).remove(0);

        assert!(report.text().starts_with("app: core module, command\nExports:\n  _start\nImports:\n"));
        assert!(report.text().ends_with("(calls fail):\n  env::a\n  env::\u{fffd}[2J"));
        assert!(matches!(report.warnings().as_slice(), [only] if only.ends_with("fail: env::a, env::\u{fffd}[2J")));
    }
}
