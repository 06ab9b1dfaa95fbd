//! Turns a build into the objects of a version, for a cluster that has the app or for one that is unknown.

use pod_annotations::{KEY_VALUE, SQLITE, sqlite::CLUSTER};
use rollout::{
    AppClient,
    guards::foreign_fields,
    linux_pod,
    objects::{Deployed, Objects},
    revisions::{self, RESTARTED_AT},
    workload::Workload,
};
use serde_json::{Value, json};

use crate::{
    Build, Error, Existing, Image, Reporter, Target,
    data_defaults::{self, DataDefaults},
};

impl Build {
    /// Returns the objects for a cluster that is not known, with the data locations of a new app. `image` is the image's reference,
    /// and `secret` the name of the Secret that the options may need.
    pub fn manifests(&self, target: &Target, image: &str, secret: &str, existing: &Existing) -> Vec<Value> {
        let scope = data_defaults::new_scope(&self.image, &target.name).map(|scope| scope.to_string());
        let mut defaults = Vec::from_iter((!self.options.is_linux_target()).then_some((SQLITE.key, CLUSTER)));
        defaults.extend(scope.as_deref().map(|scope| (KEY_VALUE.key, scope)));

        self.options.workload(self.kind, target, image, secret, &defaults, existing).objects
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
        reporter: &Reporter,
    ) -> Result<Workload, Error> {
        let options = &self.options;
        let target = &Target { namespace: app.namespace.clone(), name: app.name.clone() };
        let secret = Objects::new(app).secret_name(&options.mounts.secret_data()).await?;
        let data =
            DataDefaults { template: deployed.template().filter(|template| !linux_pod::is_linux_target(template)) };

        let mut defaults = Vec::new();
        if options.annotation(SQLITE.key).is_none() && !options.is_linux_target() {
            defaults.push((SQLITE.key, data.sqlite()));
        }
        if options.annotation(KEY_VALUE.key).is_none() && !options.is_linux_target() {
            defaults.push((KEY_VALUE.key, data.key_value(&self.image, &app.name, reporter)));
        }

        let defaults: Vec<_> = defaults.iter().filter_map(|(name, value)| Some((*name, value.as_deref()?))).collect();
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
}

/// Returns an image reference without its tag and digest.
fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _digest)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}
