//! A database in which another capability stores its data. Its statements have the limits of the guest's own.

use std::{collections::BTreeMap, sync::Arc};

use super::{CONTAINERS, Connection, Error, Location, Sqlite};
use crate::{ConfigError, ContainerContext, Host};

/// One database, with connections of its own.
#[derive(Clone)]
pub(crate) struct InternalDatabase {
    sqlite: Arc<Sqlite>,
    label: &'static str,
}

impl InternalDatabase {
    /// Selects the replicated database `label` of the `app` that `annotation` names, or else of the Pod's workload. It sends no request.
    pub(crate) fn replicated(
        context: &ContainerContext<'_>,
        host: &Arc<dyn Host>,
        annotation: &'static str,
        app: Option<&str>,
        label: &'static str,
    ) -> Result<Self, ConfigError> {
        Ok(Self::new(context, host, Location::replicated(context, annotation, app)?, label))
    }

    /// Selects the file `LABEL.db` in `dir`.
    #[cfg(test)]
    pub(crate) fn file(
        context: &ContainerContext<'_>,
        host: &Arc<dyn Host>,
        dir: crate::data_dir::DataDir,
        label: &'static str,
    ) -> Self {
        Self::new(context, host, Location::Dir(dir), label)
    }

    /// Opens a connection. Dropping it rolls back its transaction.
    pub(crate) async fn connect(&self) -> Result<Connection, Error> {
        Connection::connect(self.sqlite.clone(), self.label.to_owned(), true).await
    }

    fn new(context: &ContainerContext<'_>, host: &Arc<dyn Host>, location: Location, label: &'static str) -> Self {
        let sqlite = Sqlite {
            host: host.clone(),
            location,
            files: BTreeMap::new(),
            servers: BTreeMap::new(),
            commit_mode: super::commit_mode(context),
            schema_dir: None,
            migrations: None,
            allowed: None,
            shared: CONTAINERS.get(context.scratch_dir.join(label)),
        };
        Self { sqlite: Arc::new(sqlite), label }
    }
}
