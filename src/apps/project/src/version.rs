//! Turns a build into the objects of a version, for a cluster that has the app or for one that is unknown.

use pod_annotations::{
    KEY_VALUE, SQLITE,
    key_value::{DEFAULT_LABEL, Scope},
    sqlite::{CLUSTER, is_replicated},
};
use rollout::{
    AppClient,
    guards::foreign_fields,
    linux_pod,
    objects::{Deployed, Objects},
    revisions::{self, RESTARTED_AT},
    stores,
    workload::Workload,
};
use serde_json::{Value, json};

use crate::{Build, Error, Existing, Image, Target, local_variables, skipped};

impl Build {
    /// Returns the objects for a cluster that is not known, with the data locations of a new app. `image` is the image's reference,
    /// and `secret` the name of the Secret that the options may need.
    pub fn manifests(&self, target: &Target, image: &str, secret: &str, existing: &Existing) -> Vec<Value> {
        self.manifests_with_stores(target, image, secret, existing, Some(Scope::Private(&target.name)))
    }

    /// Returns the [`manifests`](Self::manifests) for the sites of a channel. Each site [selects](stores::select_in_manifest) the
    /// key-value stores. A site of release 0.2.0 does not, so the Pod template names those that it has got from that release.
    pub fn channel_manifests(
        &self,
        target: &Target,
        image: &str,
        secret: &str,
        existing: &Existing,
        is_environment: bool,
    ) -> Vec<Value> {
        let scope = match &self.image {
            _ if is_environment => Some(Scope::App(&target.name)),
            Image::Built { artifact, .. } if artifact.app.is_some() || artifact.has_files() => {
                Some(Scope::App(&target.name))
            }
            Image::Reference(_) => Some(Scope::AppIfSpin(&target.name)),
            Image::Built { .. } | Image::Linux(_) => None,
        };
        self.manifests_with_stores(target, image, secret, existing, scope)
    }

    fn manifests_with_stores(
        &self,
        target: &Target,
        image: &str,
        secret: &str,
        existing: &Existing,
        scope: Option<Scope<'_>>,
    ) -> Vec<Value> {
        let scope = scope.map(|scope| scope.to_string());
        let mut defaults = Vec::new();
        if !self.options.is_linux_target() {
            defaults.push((SQLITE.key, CLUSTER));
            defaults.extend(scope.as_deref().map(|scope| (KEY_VALUE.key, scope)));
        }

        let mut objects = self.options.workload(self.kind, target, image, secret, &defaults, existing).objects;
        let deployment = objects.iter_mut().find(|object| object["kind"] == "Deployment");
        if let Some(deployment) = deployment.filter(|_| self.has_default_stores()) {
            deployment["metadata"]["labels"][DEFAULT_LABEL] = "true".into();
        }
        objects
    }

    fn has_default_stores(&self) -> bool {
        self.options.annotation(KEY_VALUE.key).is_none() && !self.options.is_linux_target()
    }

    /// Returns the objects that replace `deployed`, with the locations of the app's data that no option selects.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn workload(
        &self,
        app: &AppClient,
        image: &str,
        deployed: &Deployed,
        has_secrets: bool,
    ) -> Result<Workload, Error> {
        let options = &self.options;
        let target = &Target { namespace: app.namespace.clone(), name: app.name.clone() };
        let secret = Objects::new(app).secret_name(&options.mounts.secret_data()).await?;

        let scope = if self.has_default_stores() { stores::select(app, deployed.template()).await? } else { None };
        let mut defaults = Vec::from_iter(scope.as_deref().map(|scope| (KEY_VALUE.key, scope)));
        if !options.is_linux_target() {
            // A directory is removed with its option. A node of release 0.2.0 replicates nothing without the annotation.
            let previous = deployed.template().and_then(|it| it["metadata"]["annotations"][SQLITE.key].as_str());
            defaults.push((SQLITE.key, previous.filter(|value| is_replicated(value)).unwrap_or(CLUSTER)));
        }

        let spec = deployed.deployment().and_then(|deployment| deployment.spec);
        let replicas = spec.as_ref().and_then(|spec| u16::try_from(spec.replicas?).ok());
        let container = spec.as_ref().and_then(|spec| spec.template.spec.as_ref()?.containers.first());
        let is_unchecked = container.is_some_and(|container| {
            container.startup_probe.is_none() && container.image.as_deref().map(repository) == Some(repository(image))
        });
        let existing = Existing { has_secrets, replicas, is_unchecked };
        let mut workload = options.workload(self.kind, target, image, &secret, &defaults, &existing);

        let deployment = workload.objects.iter_mut().find(|object| object["kind"] == "Deployment");
        let Some((old, deployment)) = spec.zip(deployment) else { return Ok(workload) };
        let template = &mut deployment["spec"]["template"];
        // Dropping the annotation would replace the Pods of an unchanged app.
        if let Some(time) =
            revisions::restarted_at(&old.template).filter(|_| options.annotation(RESTARTED_AT).is_none())
        {
            template["metadata"]["annotations"][RESTARTED_AT] = time.as_str().into();
        }

        let kept = foreign_fields::carry_over(&linux_pod::without_own_fields(json!(old.template)), template);
        if !kept.is_empty() {
            app.report(rollout::Progress::ForeignFieldsKept(kept));
        }
        Ok(workload)
    }

    /// Fails for an app without variables whose database is on localhost. Drivers connect lazily, so it would pass its health check.
    pub fn reject_local_database(&self) -> Result<(), Error> {
        match &self.image {
            Image::Linux(image) if self.options.base_env.is_empty() && self.options.env.is_empty() => {
                image.local_database.clone().map_or(Ok(()), |location| Err(Error::LocalDatabase(location)))
            }
            _ => Ok(()),
        }
    }

    /// Fails if the app reads a variable of `.env` that neither its options nor `secrets` have. It would run with its fallback key,
    /// or without a login.
    pub fn reject_local_variables(&self, secrets: &[String]) -> Result<(), Error> {
        let options = &self.options;
        if options.adapter.is_none() && !options.is_linux_target() {
            return Ok(());
        }

        let variables = options.base_env.iter().chain(&options.env).map(|(name, _)| name.as_str());
        let secrets =
            secrets.iter().chain(&options.required_secrets).map(String::as_str).chain(options.mounts.secret_names());
        skipped::check(
            local_variables::skipped(&self.filter, &Vec::from_iter(variables.chain(secrets)))?,
            &options.skip,
        )
    }
}

/// Returns an image reference without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _digest)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}
