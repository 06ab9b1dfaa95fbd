//! Reconciles one SpinApp.

use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::Deployment,
        core::v1::{ConfigMap, Secret, Service},
    },
};
use kube::{
    Api, Resource, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams},
};
use pod_annotations::{
    KEY_VALUE, SQLITE,
    key_value::{DEFAULT_ANNOTATION, Scope},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Controller, EXECUTOR_KIND, GROUP, KIND, OPERATOR, key_value,
    plan::{self, GeneratedSecret, InvalidSpec, RUNTIME_CONFIG_KEY},
    types::{AppSpec, ExecutorSpec, RuntimeConfig},
};
use crate::framework::{Key, Severity, SyncError, controller_of, error_message};

/// The executor of SpinKube's samples, which need not exist.
const DEFAULT_EXECUTOR: &str = "containerd-shim-spin";

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("invalid spec: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error(transparent)]
    Invalid(#[from] InvalidSpec),
    #[error("SpinAppExecutor {0:?} does not exist in the namespace")]
    NoExecutor(String),
    #[error("runtimeConfig needs the key {key:?} of {kind} {name:?}, which does not exist or is not text")]
    NoValue { kind: String, name: String, key: String },
    #[error("{kind} {name:?} exists and does not belong to this SpinApp")]
    NotOwned { kind: String, name: String },
    #[error("{}", error_message(.0))]
    Api(#[from] kube::Error),
}

/// One reconciliation.
struct Reconciler<'a> {
    controller: &'a Controller,
    key: &'a Key,
    app: DynamicObject,
}

impl Controller {
    pub(super) async fn sync(&self, key: &Key) -> Result<(), SyncError> {
        if let Some(names) = self.inputs.lock().get_mut(key) {
            names.clear();
        }
        let app = self.api(key, &resource(KIND)).get_opt(&key.name).await?;
        let Some(app) = app.filter(|app| app.metadata.deletion_timestamp.is_none()) else { return Ok(()) };

        let reconciler = Reconciler { controller: self, key, app };
        let Err(error) = reconciler.run().await else { return Ok(()) };
        reconciler.record_event(Severity::Warning, "FailedSync", error.to_string());
        // The other errors last until an input changes.
        if let Error::Api(error) = error { Err(error.into()) } else { Ok(()) }
    }

    fn api(&self, key: &Key, resource: &ApiResource) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), &key.namespace, resource)
    }
}

impl Reconciler<'_> {
    async fn run(&self) -> Result<(), Error> {
        let name = &self.key.name;
        let mut spec = AppSpec::deserialize(&self.app.data["spec"])?;
        if spec.executor.is_empty() {
            DEFAULT_EXECUTOR.clone_into(&mut spec.executor);
        }

        let executor = match self.get(&resource(EXECUTOR_KIND), &spec.executor).await? {
            Some(executor) => ExecutorSpec::deserialize(&executor.data["spec"])?,
            None if spec.executor == DEFAULT_EXECUTOR => {
                ExecutorSpec { create_deployment: true, ..ExecutorSpec::default() }
            }
            None => return Err(Error::NoExecutor(spec.executor)),
        };
        let deployments = ApiResource::erase::<Deployment>(&());
        self.apply(&ApiResource::erase::<Service>(&()), name, plan::service(name, &spec)).await?;
        if !executor.create_deployment {
            // Another controller runs the application.
            return self.delete(&deployments, name).await;
        }

        // Spin's CLI in a Linux container has its own databases and stores.
        if executor.deployment_config.spin_image.is_none() {
            let existing = self.get(&deployments, name).await?.map(|deployment| deployment.data);
            if !spec.pod_annotations.contains_key(SQLITE.key)
                && let Some(location) = plan::default_sqlite(existing.as_ref())
            {
                spec.pod_annotations.insert(SQLITE.key.to_owned(), location.to_owned());
            }
            self.select_key_value(&mut spec, existing.as_ref()).await?;
        }

        let secret = self.sync_runtime_config(&mut spec.runtime_config).await?;
        let deployment =
            self.apply(&deployments, name, plan::deployment(name, &spec, &executor.deployment_config, secret)?).await?;

        let status = plan::status(name, &spec.executor, &deployment.data["status"]);
        if status != self.app.data["status"] {
            let patch = Patch::Merge(json!({"status": status}));
            self.controller.api(self.key, &resource(KIND)).patch_status(name, &PatchParams::default(), &patch).await?;
        }
        Ok(())
    }

    /// Adds the key-value annotation to a spec that has none, and records the selected store on the SpinApp before any Pod uses it.
    async fn select_key_value(&self, spec: &mut AppSpec, deployment: Option<&Value>) -> Result<(), Error> {
        let given = spec.pod_annotations.get(KEY_VALUE.key);
        let recorded = self.app.annotations().get(DEFAULT_ANNOTATION).map(String::as_str);
        // The status outlasts a deleted Deployment. A record without either may have been copied from another app's manifest.
        let is_new = deployment.is_none() && self.app.data["status"]["deploymentName"].is_null();
        let selected = match given {
            Some(given) if Scope::parse(given).is_some() => Some(given.clone()),
            _ if is_new => Some(self.new_key_value(given.is_none())),
            _ => key_value::retained(deployment, recorded).map(str::to_owned),
        };

        if selected.as_deref() != recorded {
            let metadata = json!({"uid": self.app.metadata.uid, "annotations": {DEFAULT_ANNOTATION: selected}});
            let patch = Patch::Merge(json!({"metadata": metadata}));
            self.controller
                .api(self.key, &resource(KIND))
                .patch(&self.key.name, &PatchParams::default(), &patch)
                .await?;
        }
        if let Some(selected) = selected {
            spec.pod_annotations.entry(KEY_VALUE.key.to_owned()).or_insert(selected);
        }
        Ok(())
    }

    /// Returns the annotation for a new app's own stores. An Event reports them if the app will use them, because an app that was
    /// deleted and created again may have its keys in the namespace's stores.
    fn new_key_value(&self, is_used: bool) -> String {
        let name = &self.key.name;
        if is_used {
            let message = format!(
                "The app has its own key-value stores, {name}/*. For the namespace's, add {KEY_VALUE}: {} to podAnnotations",
                Scope::Namespace,
            );
            self.record_event(Severity::Normal, "OwnKeyValueStore", message);
        }
        Scope::Private(name).to_string()
    }

    fn record_event(&self, severity: Severity, reason: &'static str, message: String) {
        self.controller.recorder.record(self.app.object_ref(&resource(KIND)), severity, reason, message);
    }

    async fn sync_runtime_config(&self, config: &mut RuntimeConfig) -> Result<Option<GeneratedSecret>, Error> {
        let backends =
            config.key_value_stores.iter_mut().chain(&mut config.sqlite_databases).chain(&mut config.llm_compute);
        for backend in backends {
            for option in &mut backend.options {
                if let Some(source) = option.value_from.as_ref().filter(|_| option.value.is_empty()) {
                    option.value = self.read_value(source).await?;
                }
            }
        }

        let secrets = ApiResource::erase::<Secret>(&());
        let name = format!("{}-generated-runtime-config", self.key.name);
        let text = plan::runtime_config(config);
        if text.is_empty() {
            return self.delete(&secrets, &name).await.map(|()| None);
        }
        let secret =
            self.apply(&secrets, &name, json!({"data": {RUNTIME_CONFIG_KEY: ByteString(text.into())}})).await?;
        Ok(Some(GeneratedSecret { name, resource_version: secret.resource_version().unwrap_or_default() }))
    }

    async fn read_value(&self, source: &Value) -> Result<String, Error> {
        let (resource, selector, is_base64) = match source.get("secretKeyRef") {
            Some(selector) => (ApiResource::erase::<Secret>(&()), selector, true),
            None => (ApiResource::erase::<ConfigMap>(&()), &source["configMapKeyRef"], false),
        };
        let name = String::deserialize(&selector["name"])?;
        let key = String::deserialize(&selector["key"])?;

        let value = self.get(&resource, &name).await?.and_then(|object| match &object.data["data"][&key] {
            value if is_base64 => String::from_utf8(ByteString::deserialize(value).ok()?.0).ok(),
            value => String::deserialize(value).ok(),
        });
        value.or_else(|| (selector["optional"] == true).then(String::new)).ok_or(Error::NoValue {
            kind: resource.kind,
            name,
            key,
        })
    }

    /// Reads an object, and syncs the app again when it changes.
    async fn get(&self, resource: &ApiResource, name: &str) -> Result<Option<DynamicObject>, Error> {
        // The name comes from the spec, and becomes a part of a URL.
        if name.starts_with('.') || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte)) {
            return Ok(None);
        }

        if let Some(names) = self.controller.inputs.lock().get_mut(self.key) {
            names.insert(name.to_owned());
        }
        Ok(self.controller.api(self.key, resource).get_opt(name).await?)
    }

    fn owns(&self, object: &DynamicObject) -> bool {
        controller_of(object).map(|owner| &owner.uid) == self.app.metadata.uid.as_ref()
    }

    async fn apply(&self, kind: &ApiResource, name: &str, mut object: Value) -> Result<DynamicObject, Error> {
        if self.get(kind, name).await?.is_some_and(|existing| !self.owns(&existing)) {
            return Err(Error::NotOwned { kind: kind.kind.clone(), name: name.to_owned() });
        }

        object["apiVersion"] = json!(kind.api_version);
        object["kind"] = json!(kind.kind);
        object["metadata"]["name"] = json!(name);
        object["metadata"]["ownerReferences"] = json!([self.app.controller_owner_ref(&resource(KIND))]);
        // With the operator's field manager, either controller's apply removes the fields that only the other sets.
        let parameters = PatchParams::apply(OPERATOR).force();
        Ok(self.controller.api(self.key, kind).patch(name, &parameters, &Patch::Apply(object)).await?)
    }

    async fn delete(&self, kind: &ApiResource, name: &str) -> Result<(), Error> {
        if self.get(kind, name).await?.is_some_and(|existing| self.owns(&existing)) {
            self.controller.api(self.key, kind).delete(name, &DeleteParams::background()).await?;
        }
        Ok(())
    }
}

fn resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1alpha1", kind))
}
