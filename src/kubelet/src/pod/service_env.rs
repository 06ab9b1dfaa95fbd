//! Passes a container's Service variables to the runtime, by reference if the runtime shares them between containers.

use std::sync::atomic::Ordering;

use cri::v1;
use runtime_ipc::service_env::{DATA, UnknownVersion, VERSION};

use crate::{context::Context, services::ServiceVariables};

/// The variables of this many Services are always sent, since that costs less than a repeated call.
const ALWAYS_SENT_MAX: usize = 8;

/// Creates a container that has `services` in addition to the variables in `config`. Returns its ID.
pub(super) async fn create_container(
    context: &Context,
    sandbox_id: &str,
    mut config: v1::ContainerConfig,
    sandbox_config: v1::PodSandboxConfig,
    services: &ServiceVariables,
) -> Result<String, tonic::Status> {
    let create = |config, sandbox_config| async move {
        let pod_sandbox_id = sandbox_id.to_owned();
        let request = v1::CreateContainerRequest { pod_sandbox_id, config: Some(config), sandbox_config };
        Ok::<_, tonic::Status>(context.cri.runtime.clone().create_container(request).await?.into_inner().container_id)
    };

    let is_shared = context.extensions.lock().service_env;
    if !is_shared {
        let own: Vec<_> = config.envs.drain(..).map(|variable| (variable.key, variable.value)).collect();
        config.envs = services.env.merged(&own).into_iter().map(|(key, value)| v1::KeyValue { key, value }).collect();
        return create(config, Some(sandbox_config)).await;
    }

    // Coracle's runtime has the sandbox config already.
    config.annotations.insert(VERSION.to_owned(), services.version.clone());
    if services.env.service_count() > ALWAYS_SENT_MAX && services.was_sent.load(Ordering::Relaxed) {
        match create(config.clone(), None).await {
            Err(status) if status.message() == UnknownVersion.to_string() => {}
            created => return created,
        }
    }

    config.annotations.insert(DATA.to_owned(), services.env.encode());
    create(config, None).await.inspect(|_| services.was_sent.store(true, Ordering::Relaxed))
}
