//! Builds the spec of a Wasm container from its CRI config and image.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use cri::{log::Storage, v1};
use disk_quota::SizeLimit;
use images::{Entry, ImageRecord, LinuxConfig, Modules, Program, WasmImage, entry_point::split_command};
use pod_annotations::written_files::{ROOT, WRITTEN_FILES};
use runtime_ipc::{
    deferred_files::DeferredFiles,
    service_env::ServiceEnv,
    storage_limits::{InvalidLimit, StorageLimits},
};
use runtime_wasm::{
    ContainerSpec, Device, DeviceError, DnsConfig, Entrypoint, Limits, Mount, NetworkNamespace, PodInfo,
};

use crate::{
    deferred_files::{InvalidLogLimits, log_limits},
    http_options::{HttpOptionsError, http_options},
    worker::ContainerClient,
};

/// The kernel's maximum for `cpu.shares`.
const CPU_SHARES_MAX: i64 = 1 << 18;
/// Labels the Pods of a Deployment.
const TEMPLATE_HASH_LABEL: &str = "pod-template-hash";
/// Labels the Pods of a StatefulSet or DaemonSet.
const REVISION_HASH_LABEL: &str = "controller-revision-hash";

/// A container config from which no Wasm spec can be built.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    #[error(transparent)]
    Http(#[from] HttpOptionsError),
    #[error(transparent)]
    LogLimits(#[from] InvalidLogLimits),
    #[error(transparent)]
    StorageLimit(#[from] InvalidLimit),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("exec: {command:?}: executable file not found; the image has {}", binaries.join(", "))]
    CommandNotFound { command: String, binaries: Vec<String> },
    #[error("no command specified; set command to one of {}", binaries.join(", "))]
    NoCommand { binaries: Vec<String> },
}

/// The sandbox state and paths that a container's spec depends on.
#[derive(Debug)]
pub struct SandboxContext<'a> {
    /// The sandbox's configuration.
    pub sandbox: &'a v1::PodSandboxConfig,
    /// The handler of the Pod's RuntimeClass.
    pub runtime_handler: &'a str,
    /// The Pod IP.
    pub pod_ip: IpAddr,
    /// The additional IP of a dual-stack Pod.
    pub pod_ipv6: Option<Ipv6Addr>,
    /// The network namespace of the Pod's sockets.
    pub network: NetworkNamespace,
    /// The container's directory.
    pub dir: PathBuf,
    /// The path of the container's log.
    pub log_path: Option<PathBuf>,
    /// The mounts whose host paths do not exist yet.
    pub deferred: DeferredFiles,
    /// The Service variables, which override the image's variables but not the container's.
    pub service_env: ServiceEnv,
    /// Performs the privileged operations.
    pub supervisor: Arc<ContainerClient>,
}

/// Builds the Wasm runtime's spec for the container `id`.
///
/// # Errors
/// Fails if an annotation of the container or Pod or a device is invalid, or the command is not in the image.
pub fn wasm_spec(
    id: &str,
    mut config: v1::ContainerConfig,
    image: WasmImage,
    context: SandboxContext<'_>,
) -> Result<ContainerSpec, SpecError> {
    let WasmImage { record, entry, files, modules, assets } = image;
    // SpinKube's shim also serves a bare component as an application.
    let is_spin = matches!(entry, Entry::Spin(_)) || context.runtime_handler.contains("spin");
    let http = http_options(&config, &context.sandbox.annotations, is_spin)?;
    let log_limits = log_limits(&config.annotations)?;
    let storage = StorageLimits::parse(&config.annotations)?;
    let size_limits = size_limits(storage, &context.dir, context.log_path.as_deref());
    let name = config.metadata.as_ref().map(|metadata| &metadata.name);
    let has_layer = name.is_some() && context.sandbox.annotations.get(WRITTEN_FILES) == name;
    let layer = config.mounts.pop_if(|mount| has_layer && mount.container_path == ROOT);
    let limits = config.linux.as_ref().and_then(|linux| linux.resources.as_ref()).map(limits).unwrap_or_default();
    let security = config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());

    let args = arguments(&config.command, &config.args, &record);
    let mut image_env = record.env;
    image_env.retain(|pair| pair.split('=').next().is_none_or(|name| context.service_env.get(name).is_none()));
    let env = environment(&image_env, config.envs);
    let working_dir = if config.working_dir.is_empty() { record.working_dir } else { config.working_dir };
    let path = env.iter().find(|(name, _)| name == "PATH").map(|(_, value)| value.as_str());
    let selected = args.first().and_then(|name| modules.find(name, &working_dir, path));
    let entrypoint = entrypoint(entry, selected, config.command.first(), &modules)?;

    let metadata = context.sandbox.metadata.clone().unwrap_or_default();
    let labels = &context.sandbox.labels;
    let dns = context.sandbox.dns_config.clone().unwrap_or_default();
    let mount = |mount: v1::Mount| Mount {
        host: mount.host_path.into(),
        container: mount.container_path,
        read_only: mount.readonly,
    };
    let device = |device: &v1::Device| Device::new(&device.host_path, &device.container_path, &device.permissions);
    Ok(ContainerSpec {
        id: id.to_owned(),
        name: config.metadata.map(|metadata| metadata.name).unwrap_or_default(),
        pod: PodInfo {
            workload: workload_name(&metadata.name, labels).to_owned(),
            revision: labels.get(TEMPLATE_HASH_LABEL).or(labels.get(REVISION_HASH_LABEL)).cloned().unwrap_or_default(),
            is_unique: labels.contains_key(REVISION_HASH_LABEL),
            name: metadata.name,
            namespace: metadata.namespace,
            annotations: context.sandbox.annotations.clone(),
            ip: context.pod_ip,
            ipv6: context.pod_ipv6,
            network_namespace: context.network,
            dns: DnsConfig::new(&dns.servers, &dns.searches, &dns.options),
        },
        entrypoint,
        modules,
        image_files: files,
        assets,
        dir: context.dir,
        args,
        env,
        service_env: context.service_env,
        working_dir,
        mounts: config.mounts.into_iter().map(mount).collect(),
        devices: config.devices.iter().map(device).collect::<Result<_, _>>()?,
        termination_message_path: config
            .annotations
            .get(cri::labels::CONTAINER_TERMINATION_MESSAGE_PATH)
            .cloned()
            .unwrap_or_default(),
        durable_root: layer.map(|mount| mount.host_path.into()),
        read_only_root: security.is_some_and(|security| security.readonly_rootfs),
        limits,
        size_limits,
        disk_inspector: context.supervisor.clone(),
        http,
        log: context.log_path.is_some().then(|| context.supervisor.clone() as Arc<dyn Storage>),
        log_limits,
        supervisor: context.supervisor,
        deferred: context.deferred.into(),
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
    })
}

/// Lists the directories that the kubelet counts against each limit. The Pod's limit also covers the Pod's other containers, which
/// have limits of their own.
pub fn size_limits(limits: StorageLimits, dir: &Path, log_path: Option<&Path>) -> Vec<SizeLimit> {
    let own_dirs = || [dir].into_iter().chain(log_path.and_then(Path::parent)).map(Path::to_owned);
    let container = limits.container.map(|bytes| SizeLimit { bytes, dirs: own_dirs().collect() });
    let pod = limits.pod.map(|(volumes, bytes)| SizeLimit { bytes, dirs: own_dirs().chain([volumes]).collect() });
    let volumes = limits.volumes.into_iter().map(|(volume, bytes)| SizeLimit { bytes, dirs: vec![volume] });
    volumes.chain(container).chain(pod).collect()
}

/// Derives the name of a Pod's Deployment, StatefulSet or DaemonSet, because CRI has no owner references. Any other Pod is its own.
fn workload_name<'a>(pod: &'a str, labels: &std::collections::HashMap<String, String>) -> &'a str {
    const RANDOM_SUFFIX_BYTES: usize = 5;

    let owner = if let Some(hash) = labels.get(TEMPLATE_HASH_LABEL) {
        // A long name is truncated before the suffix is added, so some or all of the hash may be missing.
        pod.get(..pod.len().saturating_sub(RANDOM_SUFFIX_BYTES)).map(|prefix| {
            let prefix = prefix.trim_end_matches('-');
            prefix.rsplit_once('-').filter(|(_, last)| hash.starts_with(last)).map_or(prefix, |(name, _)| name)
        })
    } else {
        pod.rsplit_once('-').filter(|_| labels.contains_key(REVISION_HASH_LABEL)).map(|(name, _)| name)
    };
    owner.unwrap_or(pod)
}

/// Chooses the code to run. `selected` is the binary of the image that `argv[0]` names.
///
/// With a single binary, `command` need not name a file: Wasm artifacts have no paths, and SpinKube's manifests use `/`.
fn entrypoint(
    entry: Entry,
    selected: Option<Program>,
    command: Option<&String>,
    modules: &Modules,
) -> Result<Entrypoint, SpecError> {
    let binaries = modules.paths();
    match (entry, selected, command) {
        (Entry::Spin(app), ..) => Ok(Entrypoint::Spin(app)),
        (_, Some(program), _) | (Entry::Program(program), None, None) => Ok(Entrypoint::Program(program)),
        (Entry::Program(program), None, Some(_)) if binaries.len() <= 1 => Ok(Entrypoint::Program(program)),
        (_, None, Some(command)) => Err(SpecError::CommandNotFound { command: command.clone(), binaries }),
        (Entry::Unspecified, None, None) => Err(SpecError::NoCommand { binaries }),
    }
}

/// Converts an image's container defaults for the Linux runtime.
pub fn linux_image(config: &LinuxConfig) -> runtime_oci::Image {
    runtime_oci::Image {
        entrypoint: config.entrypoint.clone(),
        cmd: config.cmd.clone(),
        env: config.env.clone(),
        working_dir: config.working_dir.clone(),
        user: config.user.clone(),
        stop_signal: config.stop_signal.clone().unwrap_or_default(),
    }
}

/// Prepends the Service variables to those of a Linux container.
pub fn with_service_env(own: Vec<v1::KeyValue>, service_env: &ServiceEnv) -> Vec<v1::KeyValue> {
    let own: Vec<_> = own.into_iter().map(|pair| (pair.key, pair.value)).collect();
    service_env.merged(&own).into_iter().map(|(key, value)| v1::KeyValue { key, value }).collect()
}

/// Converts CRI resources to Wasm limits. Zero means unlimited.
pub fn limits(resources: &v1::LinuxContainerResources) -> Limits {
    let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
    let quota = positive(resources.cpu_quota).map(Duration::from_micros);
    let period = Duration::from_micros(positive(resources.cpu_period).unwrap_or(100_000));
    let cpu_shares = resources.cpu_shares.clamp(0, CPU_SHARES_MAX) as u32;
    Limits {
        memory_bytes: positive(resources.memory_limit_in_bytes),
        oom_score_adj: resources.oom_score_adj,
        cpu: quota.map(|quota| (quota, period)),
        cpu_shares,
    }
}

/// Computes `argv` by the Kubernetes rules: `command` replaces the image's entrypoint and discards its `CMD`, and
/// `args` replaces the `CMD`. If the image has no entrypoint and its `CMD` starts with a `.wasm` file, that file acts
/// as the entrypoint. As in runwasi, a first argument that names an export of the image's binary replaces the entrypoint.
fn arguments(command: &[String], args: &[String], image: &ImageRecord) -> Vec<String> {
    if !command.is_empty() {
        return [command, args].concat();
    }
    let (entrypoint, own_args) = match (image.entrypoint.as_slice(), image.cmd.as_slice()) {
        ([], [program, rest @ ..]) if split_command(program).0.ends_with(".wasm") => (vec![program.clone()], rest),
        ([], rest) => (vec![image.program_name.clone()], rest),
        (entrypoint, rest) => (entrypoint.to_vec(), rest),
    };
    let args = if args.is_empty() { own_args } else { args };
    if args.first().is_some_and(|word| names_export(word, image)) {
        return args.to_vec();
    }
    [entrypoint.as_slice(), args].concat()
}

/// Returns whether `word` is `FILE#EXPORT` for the image's own binary. An artifact has no paths, so any `.wasm` file means that binary.
fn names_export(word: &str, image: &ImageRecord) -> bool {
    let (file, Some(_)) = split_command(word) else { return false };
    let entrypoint = image.entrypoint.first().map(|command| split_command(command).0);
    Path::new(file).ends_with(&image.program_name) || entrypoint.map_or(file.ends_with(".wasm"), |own| own == file)
}

/// Merges the image's and the container's variables. The last value of a name wins.
fn environment(image: &[String], own: Vec<v1::KeyValue>) -> Vec<(String, String)> {
    let image = image.iter().map(|pair| match pair.split_once('=') {
        Some((name, value)) => (name.to_owned(), value.to_owned()),
        None => (pair.clone(), String::new()),
    });

    let mut positions = HashMap::new();
    let mut all: Vec<(String, String)> = Vec::with_capacity(own.len());
    for (name, value) in image.chain(own.into_iter().map(|pair| (pair.key, pair.value))) {
        match positions.get(&name) {
            Some(position) => all[*position] = (name, value),
            None => {
                positions.insert(name.clone(), all.len());
                all.push((name, value));
            }
        }
    }

    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn image(entrypoint: &str, cmd: &str) -> ImageRecord {
        let digest = format!("sha256:{}", "0".repeat(64));
        let mut image: ImageRecord = serde_json::from_value(serde_json::json!({
            "id": digest, "tags": [], "digests": [], "size": 1, "layout": "Compat", "program": digest,
            "program_name": "app", "blobs": [], "since": 0,
        }))
        .expect("a record");
        image.entrypoint = words(entrypoint);
        image.cmd = words(cmd);
        image
    }

    #[test]
    fn command_and_args_follow_kubernetes_rules() {
        let cases = [
            // (image entrypoint, image cmd, container command, container args, expected argv)
            ("/e", "c", "", "", "/e c"),
            ("/e", "c", "", "a b", "/e a b"),
            ("/e", "c", "x", "", "x"),
            ("/e", "c", "x", "a", "x a"),
            ("", "", "", "", "app"),
            ("", "", "", "a", "app a"),
            ("", "c", "", "", "app c"),
            ("", "/app.wasm c", "", "", "/app.wasm c"),
            ("", "/app.wasm c", "", "a", "/app.wasm a"),
            ("", "/app.wasm#f c", "", "", "/app.wasm#f c"),
            ("", "/app.wasm#f c", "", "a", "/app.wasm#f a"),
            ("", "/bin/app#f", "", "", "/bin/app#f"),
            ("", "", "", "/app.wasm#f a", "/app.wasm#f a"),
            ("/app.wasm", "", "", "/app.wasm#f", "/app.wasm#f"),
            ("/app.wasm", "", "", "/input.wasm#f", "/app.wasm /input.wasm#f"),
            ("", "", "", "issue#5", "app issue#5"),
        ];
        for (entrypoint, cmd, command, args, seen) in cases {
            let found = arguments(&words(command), &words(args), &image(entrypoint, cmd));
            assert_eq!(found.join(" "), seen, "{entrypoint} | {cmd} | {command} | {args}");
        }
    }

    #[test]
    fn container_env_overrides_image_env() {
        let own = [("A", "2"), ("B", "3")].map(|(key, value)| v1::KeyValue { key: key.into(), value: value.into() });
        let found = environment(&words("A=1 P=x=y EMPTY"), own.to_vec());
        let pairs: Vec<String> = found.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        assert_eq!(pairs, ["A:2", "P:x=y", "EMPTY:", "B:3"]);
    }

    #[test]
    fn zero_means_unlimited() {
        let given = |quota, memory| {
            limits(&v1::LinuxContainerResources {
                cpu_quota: quota,
                memory_limit_in_bytes: memory,
                ..Default::default()
            })
        };
        assert_eq!(given(0, 0), Limits::default());
        let some = given(10_000, 1 << 20);
        assert_eq!(some.cpu, Some((Duration::from_millis(10), Duration::from_millis(100))));
        assert_eq!(some.memory_bytes, Some(1 << 20));
    }
}
