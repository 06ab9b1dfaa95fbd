//! The state that instances share: per container, and per component within it.

use std::{
    path::Path,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use cri::{
    health::Health,
    labels::POD_WORKLOAD,
    log::{CriLog, Stream},
    start_events::StartEvent,
};
use parking_lot::Mutex;
use runtime_ipc::service_env::ServiceEnv;
use spin_app::{AllowedHosts, RUNTIME_CONFIG_PATH};
use telemetry::Tracer;
use tokio::sync::watch;
use wasm_capabilities::{Capabilities, ContainerContext, SpinContext, Volume};

use super::{
    capability_host::CapabilityHost,
    spec::ContainerSpec,
    spin_config,
    tracer::{self, PodTransport},
};
use crate::{
    cpu::{CpuMeter, executors::Executors},
    error::{RuntimeError, SpinComponentError},
    fairness::{PodAccount, PodDescriptors},
    filesystem::{Filesystem, FilesystemSpec, check_host_access},
    http::{AssetsBinding, live::Live},
    loader::LinkedProgram,
    memory::{InstanceLimit, MemoryBudget},
    network::{ClientCertificate, NetworkSpec, PodNetwork, TlsClient},
    runtime::RuntimeState,
    stdio::Console,
    trigger::invocation::DeadLetterStats,
};

/// Sets Spin variables. A component sees only the variables that its manifest grants it, so these are not passed on.
const SPIN_VARIABLE_PREFIX: &str = "SPIN_VARIABLE_";

/// The resources that all instances of a container share.
pub(crate) struct ContainerResources {
    pub runtime: Arc<RuntimeState>,
    pub executors: Arc<Executors>,
    pub pod: Arc<PodAccount>,
    pub log: Arc<CriLog>,
    pub console: Arc<Console>,
    pub network: Arc<PodNetwork>,
    pub memory: Arc<MemoryBudget>,
    pub cpu: CpuMeter,
    pub instance_limit: InstanceLimit,
    pub tracer: Option<Arc<Tracer>>,
    /// Set by the HTTP server, if the image has static files.
    pub assets: OnceLock<AssetsBinding>,
    pub live: Live,
    /// Taken when the container starts.
    pub start_warnings: Mutex<Vec<StartEvent>>,
    /// Whether the container has started, and its schema files have not been applied yet.
    pub awaits_schema: AtomicBool,
    pub dead_letters: Mutex<Option<DeadLetterStats>>,
    /// Created on demand, because watching it costs a task and a container event.
    health: OnceLock<watch::Sender<Health>>,
    health_watcher: Mutex<Option<HealthWatcher>>,
}

type HealthWatcher = Box<dyn FnOnce(watch::Receiver<Health>) + Send>;

impl ContainerResources {
    fn new(
        runtime: Arc<RuntimeState>,
        spec: &ContainerSpec,
        filesystem: Arc<Filesystem>,
    ) -> Result<Self, RuntimeError> {
        let log = Arc::new(CriLog::on_demand(spec.log.clone(), spec.log_limits, runtime.config.clock.clone()));

        let memory = MemoryBudget::new(runtime.node_memory.clone(), spec.limits);
        let pod = runtime.pods.get_or_create(&spec.pod.namespace, &spec.pod.name);
        let cpu = CpuMeter::new(runtime.scheduler.clone(), pod.clone());
        cpu.set_shares(spec.limits.cpu_shares);
        cpu.set_quota(spec.limits.cpu);

        let (certificates, unmounted): (Vec<_>, Vec<_>) =
            ClientCertificate::parse_list(&spec.pod.annotations)?.into_iter().partition(|it| it.is_mounted(spec));
        let network = PodNetwork::new(NetworkSpec {
            pod: &spec.pod,
            env: &spec.env,
            tls: TlsClient::new(&spec.env, certificates, filesystem.clone(), log.clone()),
            filesystem,
            budget: memory.clone(),
            descriptors: PodDescriptors::new(runtime.descriptors.clone(), pod.clone()),
            mesh: runtime.mesh.clone(),
            entropy: runtime.config.entropy.clone(),
            local_calls: spec.http.local_calls.then(|| runtime.local_calls.clone()),
        });

        let console = Arc::new(Console::new(log.clone(), spec.stdin, spec.stdin_once));
        let instance_limit = spin_config::instance_limit(spec, runtime.pool.slot_bytes)?;
        let mut resources = Self {
            executors: runtime.executors.for_container(spec).map_err(RuntimeError::Thread)?,
            runtime,
            pod,
            log,
            console,
            network,
            memory,
            cpu,
            instance_limit,
            tracer: None,
            assets: OnceLock::new(),
            live: Live::new(spec)?,
            start_warnings: Mutex::default(),
            awaits_schema: AtomicBool::new(false),
            dead_letters: Mutex::default(),
            health: OnceLock::new(),
            health_watcher: Mutex::default(),
        };

        for certificate in unmounted {
            let message = format!("The container mounts no volume at {}", certificate.directory.display());
            resources.warn_at_start("ClientCertificateIgnored", message);
        }
        match tracer::config(spec) {
            Ok(None) => {}
            Ok(Some(config)) => {
                let transport = PodTransport { network: resources.network.clone(), log: resources.log.clone() };
                let executor = resources.runtime.executors.shared.http.clone();
                let crate::Config { clock, entropy, .. } = resources.runtime.config.clone();
                resources.tracer = Some(Tracer::new(config, transport, executor, clock, entropy));
            }
            // The variables may be meant for the guest's own exporter.
            Err(error) => resources.warn_at_start("TracingDisabled", error.to_string()),
        }
        Ok(resources)
    }

    /// Adds a Warning to the Events of the container's start.
    pub fn warn_at_start(&self, reason: &str, message: String) {
        self.start_warnings.lock().push(StartEvent { is_warning: true, reason: reason.to_owned(), message });
    }

    /// Returns the channel of readiness and Events to the kubelet.
    pub fn health(&self) -> &watch::Sender<Health> {
        let health = self.health.get_or_init(|| watch::Sender::new(Health::ready()));
        let watcher = self.health_watcher.lock().take();
        if let Some(watcher) = watcher {
            watcher(health.subscribe());
        }
        health
    }

    /// Calls `watcher` as soon as the channel of [`Self::health`] exists.
    pub fn on_health(&self, watcher: impl FnOnce(watch::Receiver<Health>) + Send + 'static) {
        *self.health_watcher.lock() = Some(Box::new(watcher));
        if self.health.get().is_some() {
            self.health();
        }
    }

    pub fn watch_health(&self) -> Option<watch::Receiver<Health>> {
        self.health.get().map(watch::Sender::subscribe)
    }

    /// Reports a problem of the running container in its log and in a Warning Event.
    pub fn warn(&self, reason: &str, message: String) {
        self.report(&message);
        self.record_warning(reason, message);
    }

    /// Records a Warning Event.
    pub fn record_warning(&self, reason: &str, message: String) {
        let event = StartEvent { is_warning: true, reason: reason.to_owned(), message };
        self.health().send_modify(|health| health.push_event(event));
    }

    /// Sets or clears the message of the Pod condition for failing requests.
    pub fn set_failing_requests(&self, failures: Option<String>) {
        self.health().send_modify(|health| {
            health.revision += 1;
            health.failing_requests = failures;
        });
    }

    pub fn descriptors(&self) -> PodDescriptors {
        PodDescriptors::new(self.runtime.descriptors.clone(), self.pod.clone())
    }

    /// Writes a message of the runtime to the container's log.
    pub fn report(&self, message: impl std::fmt::Display) {
        report_to(&self.log, message);
    }
}

/// [`ContainerResources::report`], for a part of the resources themselves.
pub(crate) fn report_to(log: &CriLog, message: impl std::fmt::Display) {
    log.write(Stream::Stderr, format!("coracle: {message}\n").as_bytes());
}

/// Everything that the instances of one program see of the host.
pub(crate) struct Environment {
    pub container: Arc<ContainerResources>,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub service_env: ServiceEnv,
    pub filesystem: Arc<Filesystem>,
    pub capabilities: Capabilities,
    /// Restricts a Spin component's outbound connections.
    pub allowed_hosts: Option<Arc<AllowedHosts>>,
    /// The ID of a Spin component.
    pub component: Option<Arc<str>>,
}

impl Environment {
    /// Creates the container's own environment. `program` is its entrypoint, unless that is a Spin application.
    pub fn new(
        runtime: Arc<RuntimeState>,
        spec: &ContainerSpec,
        program: Option<&LinkedProgram>,
    ) -> Result<Self, RuntimeError> {
        check_host_access(spec, program)?;
        let filesystem = Arc::new(Filesystem::new(FilesystemSpec {
            dir: &spec.dir,
            supervisor: &spec.supervisor,
            quota: &runtime.config.disks.quota_with(spec.size_limits.clone(), spec.disk_inspector.clone()),
            image_files: spec.image_files.as_deref(),
            durable_root: spec.durable_root.as_deref(),
            read_only_root: spec.read_only_root,
            mounts: &spec.mounts,
            devices: &spec.devices,
            deferred: &spec.deferred,
            working_dir: &spec.working_dir,
            eager: program.is_some_and(|program| program.uses_files() || spec.image_files.is_some()),
        })?);
        let container = Arc::new(ContainerResources::new(runtime, spec, filesystem.clone())?);

        let imports = program.map_or(&[][..], |program| &program.imports);
        let host = Arc::new(CapabilityHost::new(container.clone(), filesystem.clone(), None));
        let capabilities =
            with_context(&container, spec, None, |context| Capabilities::configure(imports, context, host))?;

        Ok(Self {
            container,
            args: spec.args.clone(),
            env: spec.env.clone(),
            service_env: spec.service_env.clone(),
            filesystem,
            capabilities,
            allowed_hosts: None,
            component: None,
        })
    }

    /// Derives the environment of a program that exec runs.
    pub fn for_exec(
        &self,
        spec: &ContainerSpec,
        program: &LinkedProgram,
        command: &wasm_shell::Command,
    ) -> Result<Self, RuntimeError> {
        let container = self.container.clone();
        let host = Arc::new(CapabilityHost::new(container.clone(), self.filesystem.clone(), None));
        let capabilities =
            with_context(&container, spec, None, |context| Capabilities::configure(&program.imports, context, host))?;

        let filesystem = Arc::new(self.filesystem.with_working_dir(&command.working_dir)?);
        let args = command.args.clone();
        let env = command.env.clone();
        // The command's environment includes the Service variables that the shell has not removed.
        Ok(Self {
            container,
            args,
            env,
            service_env: ServiceEnv::default(),
            filesystem,
            capabilities,
            allowed_hosts: None,
            component: None,
        })
    }

    /// Derives the environment of one component of a Spin application. `dir` is private to the component.
    pub fn for_spin_component(
        &self,
        spec: &ContainerSpec,
        app: &SpinContext,
        component: &spin_app::Component,
        program: &LinkedProgram,
        files: Option<&Path>,
        dir: &Path,
    ) -> Result<Self, SpinComponentError> {
        let container = self.container.clone();
        // The runtime configuration has the credentials of every component's backends.
        let mounts: Vec<_> =
            spec.mounts.iter().filter(|mount| mount.container != RUNTIME_CONFIG_PATH).cloned().collect();
        let filesystem = Arc::new(Filesystem::new(FilesystemSpec {
            dir,
            supervisor: &spec.supervisor,
            quota: self.filesystem.quota(),
            image_files: files,
            durable_root: None,
            read_only_root: true,
            mounts: &mounts,
            devices: &spec.devices,
            deferred: &spec.deferred,
            working_dir: "",
            eager: program.uses_files(),
        })?);

        let spin = SpinContext {
            component_id: component.id.clone(),
            variables: component.variables.clone(),
            key_value_stores: component.key_value_stores.clone(),
            sqlite_databases: component.sqlite_databases.clone(),
            ai_models: component.ai_models.clone(),
            ..app.clone()
        };
        let id: Option<Arc<str>> = Some(component.id.as_str().into());
        let host = |allowed_hosts| {
            let host = CapabilityHost::new(container.clone(), self.filesystem.clone(), allowed_hosts);
            Arc::new(host.with_component(id.clone()))
        };
        let (capabilities, allowed_hosts) = with_context(&container, spec, Some(&spin), |context| {
            let resolve = |template: &String| wasm_capabilities::resolve_template(template, context, host(None));
            let patterns: Vec<_> = component.allowed_outbound_hosts.iter().map(resolve).collect::<Result<_, _>>()?;
            let allowed_hosts = Some(Arc::new(AllowedHosts::parse(&patterns)?));

            let capabilities = Capabilities::configure(&program.imports, context, host(allowed_hosts.clone()))?;
            Ok::<_, SpinComponentError>((capabilities, allowed_hosts))
        })?;

        let mut env = component.environment.clone();
        env.retain(|name, _| spec.service_env.get(name).is_none());
        env.extend(spec.env.iter().filter(|(name, _)| !name.starts_with(SPIN_VARIABLE_PREFIX)).cloned());

        let args = vec![component.id.clone()];
        Ok(Self {
            container,
            args,
            env: env.into_iter().collect(),
            service_env: spec.service_env.clone(),
            filesystem,
            capabilities,
            allowed_hosts,
            component: id,
        })
    }
}

/// Calls `configure` with the capabilities' view of `spec`.
pub(crate) fn with_context<T>(
    container: &ContainerResources,
    spec: &ContainerSpec,
    spin: Option<&SpinContext>,
    configure: impl FnOnce(&ContainerContext<'_>) -> T,
) -> T {
    let volume = |mount: &crate::Mount| Volume { path: mount.container.clone().into(), read_only: mount.read_only };
    configure(&ContainerContext {
        namespace: &spec.pod.namespace,
        pod_name: &spec.pod.name,
        workload: spec.pod.annotations.get(POD_WORKLOAD).map(String::as_str),
        annotations: &spec.pod.annotations,
        env: &spec.env,
        service_env: &spec.service_env,
        volumes: &spec.mounts.iter().map(volume).collect::<Vec<_>>(),
        may_have_linux_containers: matches!(spec.pod.network_namespace, crate::NetworkNamespace::Pod),
        scratch_dir: &spec.dir.join("capabilities"),
        guest_data: &container.runtime.guest_data,
        runtime_dir: &container.runtime.config.runtime_dir,
        spin,
    })
}
