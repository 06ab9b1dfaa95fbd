//! Merges the flags of `coracle run` with the project file. Flags win, and maps merge by key.

use std::{
    num::NonZeroU16,
    path::{Path, PathBuf},
    sync::Arc,
};

use pod_annotations::{DISCONNECT_GRACE_SECONDS, REQUESTS_PER_INSTANCE, TRIGGERS};
use rollout::workload::VARIABLE_PREFIX;
use serde_json::json;

use crate::{
    Error,
    detect::{
        Adapter, Project,
        linux::{LinuxProject, Stack},
    },
    file::{ProjectFile, settings::FilePath},
    init,
    manifests::WorkloadOptions,
    migrations::Migrations,
};

/// An adapter loads the app in each new instance, which is too slow for each request.
const ADAPTER_REQUESTS_PER_INSTANCE: &str = "10000";
/// Cloudflare lets the work of `waitUntil` continue for this long after a client has left.
const WAIT_UNTIL_SECONDS: &str = "30";
/// An adapter answers this path with 200 once the app has loaded.
const ADAPTER_HEALTH_PATH: &str = "/.well-known/coracle/health";

impl WorkloadOptions {
    /// Returns the flags, completed from `file`. `app` is the app's name.
    ///
    /// # Errors
    /// Fails if two of the resulting options conflict.
    pub(crate) fn with_project_file(&self, file: &ProjectFile, app: &str) -> Result<Self, Error> {
        let settings = &file.settings;
        let resolve = |path: &Option<FilePath>| path.as_ref().map(|path| file.resolve(path));
        let mut options = self.clone();
        options.has_project_file = true;
        options.mounts.add_project_file(file, app);

        options.job |= settings.job == Some(true);
        options.host_network |= settings.host_network == Some(true);
        options.replicas = self.replicas.or(settings.replicas.map(NonZeroU16::get));
        options.port = self.port.or(settings.port.map(NonZeroU16::get));
        options.node_port = self.node_port.or(settings.node_port.map(NonZeroU16::get));
        options.autoscaling = settings.autoscaling;
        options.service_links = settings.service_links;
        options.bindings = settings.bindings.clone();
        options.cache_only = settings.build.cache_only.clone().unwrap_or_default();
        options.skip = settings.build.skip.clone().unwrap_or_default();
        options.architectures = settings.build.architectures.iter().flatten().map(|name| name.0.clone()).collect();
        options.memory = self.memory.clone().or_else(|| Some(settings.resources.memory.clone()?.0));
        options.cpu = self.cpu.clone().or_else(|| Some(settings.resources.cpu.clone()?.0));
        options.migrations = self.migrations.clone().or_else(|| resolve(&settings.migrations));
        options.release_command = self.release_command.clone().or_else(|| Some(settings.release_command.clone()?.0));
        if self.health.is_none() {
            options.health = settings.health.clone().map(|path| path.0);
            options.is_health_optional = true;
        }
        if self.hosts.is_empty() {
            options.hosts = settings.hosts.iter().map(|host| host.0.clone()).collect();
        }
        if self.arguments.is_empty() {
            options.arguments = settings.args.clone().unwrap_or_default();
        }
        if let Some(assets) = &settings.assets {
            options.assets.get_or_insert_with(|| file.resolve(&assets.directory));
            options.fallback = self.fallback.clone().or_else(|| Some(assets.fallback.clone()?.0));
            let patterns = assets.handler_first.clone().map(|patterns| patterns.into_iter().map(|it| it.0).collect());
            options.handler_first = self.handler_first.clone().or(patterns);
        }

        options.temporary = settings.temporary.iter().flatten().map(|path| path.0.clone()).collect();

        // The last entry of a name wins.
        let annotations = settings.annotations.iter().map(|(name, value)| (name.0.clone(), value.0.clone()));
        options.triggers = settings.triggers.iter().flatten().map(|trigger| trigger.0.clone()).collect();
        let triggers = Some(&options.triggers).filter(|triggers| !triggers.is_empty());
        let triggers = triggers.map(|triggers| (TRIGGERS.key.to_owned(), json!(triggers).to_string()));
        let reuse =
            settings.requests_per_instance.map(|count| (REQUESTS_PER_INSTANCE.key.to_owned(), count.to_string()));
        options.annotation =
            reuse.into_iter().chain(annotations).chain(triggers).chain(self.annotation.clone()).collect();

        let env = settings.env.iter().map(|(name, value)| (name.0.clone(), value.0.clone()));
        let variables = settings.variables.iter().map(|(name, value)| (variable_env(&name.0), value.0.clone()));
        options.base_env = env.chain(variables).collect();
        options.base_env_file = resolve(&settings.env_file);

        for secret in settings.secrets.iter().flatten().map(|name| &name.0) {
            if options.base_env.iter().any(|(name, _)| name == secret) {
                return Err(Error::SecretIsVariable(secret.clone()));
            }
            let is_flag = self.env.iter().any(|(name, _)| name == secret)
                || self.variable.iter().any(|(name, _)| variable_env(name) == *secret)
                || self.mounts.secret_names().any(|name| name == secret);
            if !is_flag && !options.required_secrets.contains(secret) {
                options.required_secrets.push(secret.clone());
            }
        }

        if options.cpu.is_none() && settings.autoscaling.is_some_and(|autoscaling| autoscaling.cpu_percent.is_some()) {
            return Err(Error::Inapplicable("`cpu_percent` in coracle.toml needs `resources.cpu` (--cpu)"));
        }
        options.check_conflicts()?;
        Ok(options)
    }

    /// Adds the defaults of an app that runs in an adapter.
    pub(crate) fn add_adapter_defaults(&mut self, adapter: Adapter) {
        self.adapter = Some(adapter);
        self.health.get_or_insert_with(|| ADAPTER_HEALTH_PATH.to_owned());
        self.service_links.get_or_insert(false);
        self.annotation.insert(0, (REQUESTS_PER_INSTANCE.key.to_owned(), ADAPTER_REQUESTS_PER_INSTANCE.to_owned()));
        if adapter == Adapter::JavaScript {
            self.annotation.insert(0, (DISCONNECT_GRACE_SECONDS.key.to_owned(), WAIT_UNTIL_SECONDS.to_owned()));
        }
    }

    /// Adds the defaults of the Linux target.
    ///
    /// # Errors
    /// Fails if an option needs Wasm.
    pub(crate) fn add_linux_defaults(&mut self) -> Result<(), Error> {
        let others = [
            (self.assets.is_some(), "`assets` (--assets); the app serves its own files"),
            (self.annotation(REQUESTS_PER_INSTANCE.key).is_some(), "`requests_per_instance`"),
            (self.mounts.has_runtime_config(), "`runtime_config` (--runtime-config)"),
        ];
        let other = others.into_iter().find_map(|(is_set, option)| is_set.then_some(option));
        if let Some(option) = self.wasm_only_option().or(other) {
            return Err(Error::WasmOnly(option));
        }

        // A Service named `db` would set DB_PORT to a URL.
        self.service_links.get_or_insert(false);
        Ok(())
    }

    /// Lets a Django app apply its migrations, unless the options have a release command, even an empty one, or SQL files.
    pub(crate) fn add_release_default(&mut self, project: &Project) {
        if let Project::Adapted { dir, adapter: Adapter::Python, .. }
        | Project::Linux(LinuxProject { dir, stack: Stack::Python, .. }) = project.innermost()
            && self.release_command.is_none()
            && self.migrations.is_none()
            && !self.mounts.has_schema()
            && !self.job
        {
            self.release_command = init::python::django_release_command(dir);
        }
    }

    /// Repeats the `conflicts_with` rules of the flags, which do not cover the project file.
    fn check_conflicts(&self) -> Result<(), Error> {
        let job = (self.job, "`job` (--job)");
        let port = (self.port.is_some(), "`port` (--port)");
        let replicas = (self.replicas.is_some(), "`replicas` (--replicas)");
        let autoscaling = (self.autoscaling.is_some(), "`autoscaling`");
        let node_port = (self.node_port.is_some(), "`node_port` (--node-port)");
        let port_forward = (self.port_forward.is_some(), "--port-forward");
        let hosts = (!self.hosts.is_empty(), "`hosts` (--host)");
        let host_network = (self.host_network, "`host_network` (--host-network)");
        let migrations = (self.migrations.is_some(), "`migrations` (--migrations)");
        let schema = (self.mounts.has_schema(), "`sqlite_schema` (--sqlite-schema)");

        let exclusive_groups: [&[(bool, &'static str)]; 6] = [
            &[node_port, port_forward, hosts, host_network],
            &[job, node_port, port_forward, hosts],
            &[job, replicas, autoscaling],
            &[job, port],
            &[autoscaling, host_network],
            &[migrations, schema],
        ];
        for group in exclusive_groups {
            let mut given = group.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name);
            if let Some((first, second)) = given.next().zip(given.next()) {
                return Err(Error::Conflict(first, second));
            }
        }
        Ok(())
    }

    /// Reads the configuration files that the options name.
    ///
    /// # Errors
    /// Fails if one is unreadable or invalid.
    pub fn read_files(&mut self) -> Result<(), Error> {
        let read = |path: &Path| fs_utils::env_file::read(path).map_err(Error::file(path));
        let mut env = self.base_env_file.as_deref().map(read).transpose()?.unwrap_or_default();
        env.append(&mut self.base_env);
        for path in &self.env_file {
            env.extend(read(path)?);
        }

        // A required secret's value must not end up in the Pod template because a `.env` file has it too.
        env.retain(|(name, _)| !self.required_secrets.contains(name));
        self.base_env = env;
        self.mounts.read_files()
    }

    /// Reads the migrations, which the build may have generated.
    ///
    /// # Errors
    /// Fails if they are unreadable or invalid.
    pub(crate) fn read_migrations(&mut self) -> Result<(), Error> {
        self.migration_files = self.migrations.as_deref().map(Migrations::read).transpose()?.map(Arc::new);
        Ok(())
    }

    /// Lists the files and directories that each build reads again.
    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        let files = self.base_env_file.iter().chain(&self.env_file).chain(self.mounts.paths());
        files.filter_map(|path| std::path::absolute(path).ok()).chain(self.packaged_dirs()).collect()
    }

    /// Lists the directories that are read after the build tools have exited.
    pub(crate) fn packaged_dirs(&self) -> impl Iterator<Item = PathBuf> {
        self.assets.iter().chain(&self.migrations).filter_map(|path| std::path::absolute(path).ok())
    }
}

/// Returns the environment variable that sets a Spin variable.
pub fn variable_env(name: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", name.to_ascii_uppercase())
}
