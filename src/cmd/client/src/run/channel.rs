//! `coracle deploy --channel`: publishes a project for the sites of a hub, instead of running it there.

use std::time::Duration;

use cli_base::CliError;
use component_base::{Entropy, OsEntropy};
use project::{Existing, Pipeline};
use rollout::{Owner, workload::Kind};
use serde_json::json;

use super::{Run, image};
use crate::{
    ClientError,
    channel::{self, PublishOptions, Publisher},
    events,
};

const SECRET_SUFFIX_LENGTH: usize = 10;

/// `channel` is `NAME:TAG`, or a tag for the app's name.
pub async fn publish(run: &Run, channel: &str, options: &PublishOptions) -> Result<(), ClientError> {
    // The namespace of the user's context on the hub means nothing at a site.
    let (mut pipeline, _) = Pipeline::new(run.overrides(), || "default".to_owned(), events::build_reporter())?;
    let name = &pipeline.target.name;
    let channel =
        channel::parse(&if channel.contains(':') { channel.to_owned() } else { format!("{name}:{channel}") })?;

    let publisher = Publisher::new(&run.cluster, channel.clone(), options)?.confirmed(run.yes);
    let client = run.cluster.client()?;
    let owner = pipeline.owner().await;
    if let Some(owner) = owner.as_ref().filter(|_| !run.yes) {
        let current = publisher.current_objects().await?;
        // The new version replaces all of them, also an app that its project has renamed.
        for (app, recorded) in current.iter().filter_map(Owner::from_record) {
            owner.check(app, Some(recorded))?;
        }
    }

    pipeline.default_architectures = channel::architectures(&client, &channel).await?;
    let build = pipeline.build().await?;
    build.reject_local_variables(&[])?;
    if build.kind == Kind::Job {
        return Err(
            CliError::Usage("--channel needs an app that keeps running, and this is a command".to_owned()).into()
        );
    }

    let target = &pipeline.target;
    // Each site has its own secrets.
    let existing = Existing { has_secrets: true, ..Existing::default() };
    let secret = format!("{}-{}", target.name, OsEntropy.suffix(SECRET_SUFFIX_LENGTH));
    let image = image::reference(&build.image, target)?;
    let is_environment = run.overrides().environment.is_some();
    let mut objects = build.channel_manifests(target, &image, &secret, &existing, is_environment);
    objects.insert(0, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": target.namespace}}));
    objects.extend(owner.map(|owner| owner.record(&target.namespace, &target.name)));

    image::push(&build.image, &client, target).await?;
    publisher.publish(objects, &[], Duration::from_secs(run.timeout.into())).await
}
