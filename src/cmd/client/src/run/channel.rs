//! `coracle deploy --channel`: publishes a project for the sites of a hub, instead of running it there.

use std::time::Duration;

use component_base::{Entropy, OsEntropy};
use serde_json::json;

use super::{
    Origin, Plan, Run, Target,
    manifests::{Existing, Kind},
    sources::SourceWatcher,
};
use crate::{
    CliError,
    channel::{self, PublishOptions, Publisher},
};

const SECRET_SUFFIX_LENGTH: usize = 10;

/// `channel` is `NAME:TAG`, or a tag for the app's name.
pub async fn publish(mut run: Run, channel: &str, options: &PublishOptions) -> Result<(), CliError> {
    let origin = Origin::locate(&run)?;
    let Plan { name, namespace, .. } = origin.plan(&run)?;
    // The namespace of the user's context on the hub means nothing at a site.
    let target = Target { namespace: namespace.unwrap_or_else(|| "default".to_owned()), name };
    let channel =
        channel::parse(&if channel.contains(':') { channel.to_owned() } else { format!("{}:{channel}", target.name) })?;

    let publisher = Publisher::new(&run.cluster, channel.clone(), options)?;
    let client = run.cluster.client()?;
    run.default_architectures = channel::architectures(&client, &channel).await?;
    let build = run.build(&origin, &target, None, None::<&mut SourceWatcher<fn() -> _>>).await?;
    if build.kind == Kind::Job {
        return Err(CliError::Usage("--channel needs an app that keeps running, and this is a command".to_owned()));
    }

    // Each site has its own secrets.
    let existing = Existing { has_secrets: true, ..Existing::default() };
    let secret = format!("{}-{}", target.name, OsEntropy.suffix(SECRET_SUFFIX_LENGTH));
    let mut objects = build.manifests(&target, &secret, &existing)?;
    objects.insert(0, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": target.namespace}}));

    build.image.push(&client, &target).await?;
    publisher.publish(objects, &[], Duration::from_secs(run.timeout.into())).await
}
