//! A summary of every CRD in the watch cache, and the resource table that follows from it. A CRD is read once per
//! revision.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::json::{is_condition_true, str_at, string_vec_at};
use serde_json::Value;

use super::{GROUP, RESOURCE, outline::Outline, resources, schema::SchemaPool};
use crate::{
    cacher::{Entry, Scope},
    core::Core,
    resources::{Resource, Table},
};

/// Summaries by CRD name.
pub type Summaries = BTreeMap<String, Arc<Summary>>;

/// The CRDs that the resource table was built from.
#[derive(Debug, Default)]
pub struct CrdIndex {
    summaries: tokio::sync::Mutex<Arc<Summaries>>,
    pub(crate) schemas: Arc<SchemaPool>,
}

/// The parts of a CRD that are needed between its changes.
#[derive(Debug)]
pub struct Summary {
    pub entry: Arc<Entry>,
    pub group: String,
    /// The accepted plural, singular and short names.
    pub names: Vec<String>,
    /// The accepted kind and list kind.
    pub kinds: Vec<String>,
    /// Empty unless the CRD is established.
    served: Vec<Resource>,
}

impl Summary {
    fn read(entry: Arc<Entry>, pool: &Arc<SchemaPool>) -> Self {
        let outline = Outline::parse(entry.encoded.stored()).unwrap_or_else(|error| {
            tracing::error!(%error, crd = entry.name(), "failed to decode stored CRD");
            Outline { crd: Value::Null, schemas: Vec::new() }
        });
        let crd = &outline.crd;
        let is_established = is_condition_true(&crd["status"], "Established");
        let served = if is_established { resources(&outline, entry.revision, pool) } else { Vec::new() };

        let accepted = &crd["status"]["acceptedNames"];
        let strings = |fields: [&str; 2]| -> Vec<String> {
            let names = fields.into_iter().filter_map(|field| accepted[field].as_str());
            names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
        };
        let names = [strings(["plural", "singular"]), string_vec_at(accepted, "/shortNames")].concat();
        Self {
            group: str_at(crd, "/spec/group").to_owned(),
            names,
            kinds: strings(["kind", "listKind"]),
            served,
            entry,
        }
    }
}

/// Updates the resource table to serve all established CRDs in the watch cache. Request handlers call this too, because
/// a client that has seen `Established` may use the resource before the controller runs.
pub(crate) async fn sync_table(core: &Core) -> Arc<Summaries> {
    let mut previous = core.crds.summaries.lock().await;
    let Some(cache) = core.cacher.resource(GROUP, RESOURCE) else { return previous.clone() };
    let (entries, _) = cache.list(&Scope::All, None, |_| true);
    if entries.iter().map(Arc::as_ptr).eq(previous.values().map(|summary| Arc::as_ptr(&summary.entry))) {
        return previous.clone();
    }

    let (mut current, mut has_changed) = (Summaries::new(), false);
    for entry in entries {
        let summary = match previous.get(&entry.key) {
            Some(known) if Arc::ptr_eq(&known.entry, &entry) => known.clone(),
            known => {
                let mut summary = Summary::read(entry, &core.crds.schemas);
                match known.filter(|known| known.served == summary.served) {
                    // Keep the compiled schemas, and the revision since which objects conform to them.
                    Some(known) => summary.served.clone_from(&known.served),
                    None => has_changed |= known.is_some() || !summary.served.is_empty(),
                }
                Arc::new(summary)
            }
        };
        current.insert(summary.entry.key.clone(), summary);
    }

    let deleted: Vec<&String> = previous.keys().filter(|name| !current.contains_key(*name)).collect();
    if has_changed || !deleted.is_empty() {
        core.tables.rcu(|table| {
            let served = current.values().flat_map(|summary| summary.served.iter().cloned()).collect();
            Table::with(served, table.api_services().cloned().collect(), table.serves_metrics())
        });
    }

    for name in deleted {
        core.metrics.remove_crd(name);
    }

    *previous = Arc::new(current);
    previous.clone()
}
