//! `coracle delete`. It names everything that stays, and the commands that delete that.

use cli_base::output::{print_hint, print_line};
use component_base::errors::printable;
use images::cluster::HOST;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::Client;
use pod_annotations::{
    key_value::{DEFAULT_STORE, app_store},
    placement::BLOBS_LABEL,
};
use rollout::{
    app::data::{Data, Location},
    database::Catalog,
    objects::Objects,
    secret, written_files,
};
use serde::Deserialize;
use sqlite_client::migrations::{DATABASE, is_copy_label};

use super::Target;
use crate::{ClientError, dead_letters, events, kv::Store, prompt::confirm, sql};

/// The reason that an app was not deleted.
#[derive(Debug, thiserror::Error)]
pub enum DeleteError {
    /// The app's other objects are unknown.
    #[error("{0} was not created by `coracle run`; delete it with the tool that created it")]
    Foreign(String),
    /// The user did not name the app, and did not confirm.
    #[error("nothing was changed; pass --yes or the app's name to delete {0} without a prompt")]
    NotConfirmed(String),
}

/// Something that outlives its app. Data under another name is shared, and gets no commands.
struct Remainder {
    description: String,
    commands: Vec<String>,
}

pub(super) async fn run(target: &Target, is_confirmed: bool) -> Result<(), ClientError> {
    let (namespace, name) = target.resolve().await?;
    if target.name.is_none() && !is_confirmed && !confirm(&format!("Delete app {name} in namespace {namespace}?")) {
        return Err(DeleteError::NotConfirmed(name).into());
    }

    let client = target.scope.cluster.client()?;
    let app = events::app_client(client.clone(), &namespace, &name);
    let objects = Objects::new(&app);
    let template = objects.read().await?.template().and_then(|template| PodTemplateSpec::deserialize(template).ok());
    if !objects.delete().await? {
        target.get().await?;
        return Err(DeleteError::Foreign(name).into());
    }
    print_line(&format!("deleted {name}"));

    let template = template.unwrap_or_default();
    let mut remainders = remaining_data(&client, &Data::of(&template, &name), &namespace, &name).await;
    if let Some(letters) = dead_letters::summary(&client, &namespace, &name).await {
        let description = format!("{letters}, which a new app of the same name would get");
        remainders.push(Remainder::new(description, format!("coracle dead-letters purge {name} -n {namespace}")));
    }

    let layers = written_files::list(&app, Some(&template)).await.unwrap_or_default();
    if !layers.is_empty() {
        let description = format!("The files {}", written_files::summary(&layers));
        remainders.push(Remainder::new(description, format!("coracle files drop {name} -n {namespace} --yes")));
    }

    let secrets = secret::names(&app).await.unwrap_or_default().join(" ");
    if !secrets.is_empty() {
        let description = format!("Secrets in the Secret {}", secret::object_name(&name));
        let command = format!("coracle secret delete {secrets} --app {name} -n {namespace}");
        remainders.push(Remainder::new(description, command));
    }

    let image = format!("{HOST}/{namespace}/{name}");
    let mut images = template.spec.iter().flat_map(|spec| &spec.containers).filter_map(|it| it.image.as_ref());
    if images.any(|reference| reference.starts_with(&format!("{image}@"))) {
        let command = format!("coracle image rm --cluster {image}");
        remainders.push(Remainder::new("The image in the cluster registry".to_owned(), command));
    }

    for Remainder { description, commands } in remainders {
        let advice = if commands.is_empty() { "" } else { ". To delete it:" };
        print_hint(&printable(&format!("Kept: {description}{advice}")));
        commands.iter().for_each(|command| print_hint(&printable(&format!("  {command}"))));
    }
    Ok(())
}

impl Remainder {
    fn new(description: String, command: String) -> Self {
        Self { description, commands: vec![command] }
    }
}

/// Leaves out the cluster's databases and stores if they are known to be empty.
async fn remaining_data(client: &Client, data: &Data, namespace: &str, app: &str) -> Vec<Remainder> {
    let mut remainders = Vec::new();
    for (kind, location) in data.locations() {
        let commands = match location {
            // Every app has access to the namespace's store.
            None | Some(Location::NamespaceStore) => continue,
            Some(Location::Replicated(owner)) => {
                let labels = Catalog::new(client.clone(), namespace.to_owned()).labels(owner).await;
                let mut labels = labels.map_or_else(|_| vec![DATABASE.to_owned()], |all| all.into_keys().collect());
                labels.retain(|label| label != BLOBS_LABEL);
                if labels.is_empty() {
                    continue;
                }
                if owner == app { database_commands(&labels, namespace, app) } else { Vec::new() }
            }
            Some(Location::ReplicatedBlobs(owner)) => {
                let labels = Catalog::new(client.clone(), namespace.to_owned()).labels(owner).await;
                if !labels.is_ok_and(|labels| labels.contains_key(BLOBS_LABEL)) {
                    continue;
                }
                Vec::from_iter((owner == app).then(|| sql::delete::command(app, BLOBS_LABEL, namespace)))
            }
            Some(Location::PrivateStores(owner) | Location::AppStore(owner) | Location::SpinStore(owner)) => {
                let store = Store::new(client.clone(), namespace, app_store(owner, DEFAULT_STORE));
                if store.count(1).await.is_ok_and(|keys| keys == 0) {
                    continue;
                }
                let command = format!("coracle kv clear --store {} -n {namespace}", store.name);
                Vec::from_iter((owner == app).then_some(command))
            }
            Some(_) => Vec::new(),
        };
        remainders.extend(location.map(|location| Remainder { description: kind.describe(location), commands }));
    }

    for mount in &data.volumes {
        let command = format!("kubectl delete pvc {} -n {namespace}", mount.claim);
        remainders.push(Remainder::new(mount.to_string(), command));
    }
    remainders
}

fn database_commands(labels: &[String], namespace: &str, app: &str) -> Vec<String> {
    let has_default = labels.iter().any(|label| label == DATABASE);
    let others = labels.iter().map(String::as_str).filter(|label| *label != DATABASE);
    let (copies, others): (Vec<&str>, Vec<&str>) =
        others.partition(|label| has_default && is_copy_label(DATABASE, label));

    let also = if copies.is_empty() { String::new() } else { format!("   # and its copy {}", copies.join(", ")) };
    let default = has_default.then(|| format!("coracle sql delete {app} -n {namespace}{also}"));
    default.into_iter().chain(others.into_iter().map(|label| sql::delete::command(app, label, namespace))).collect()
}
