//! The files of an image that are symlinks into a volume.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodTemplateSpec;

use super::layers::is_observed;
use crate::app::data::{Data, annotations};

/// The annotation of a Pod template with a JSON object that maps each symlink to its target. Only this crate reads it.
pub const ANNOTATION: &str = "coracle.dev/linked-files";

/// Describes the files whose data the template `new` would no longer reach, as verb phrases.
pub fn left_behind(old: &PodTemplateSpec, new: &PodTemplateSpec, app: &str) -> Vec<String> {
    let new_links = of(new);
    let mut old_links = of(old);
    if !is_observed(old) {
        // A template of release 0.2.0 does not list its links. Each target was in the root of its volume.
        let volumes = Data::of(old, app).volumes;
        for (link, target) in &new_links {
            let dir = volumes
                .iter()
                .map(|mount| mount.path.trim_end_matches('/'))
                .find(|dir| target.starts_with(&format!("{dir}/")));
            old_links
                .extend(dir.zip(link.rsplit('/').next()).map(|(dir, name)| (link.clone(), format!("{dir}/{name}"))));
        }
    }

    old_links.retain(|link, target| is_observed(new) && new_links.get(link) != Some(target));
    let describe =
        |(link, target)| format!("leaves the data of {link} in {target} (`files` of a volume in coracle.toml)");
    old_links.into_iter().map(describe).collect()
}

pub(super) fn of(template: &PodTemplateSpec) -> BTreeMap<String, String> {
    annotations(template).get(ANNOTATION).and_then(|links| serde_json::from_str(links).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use pod_annotations::written_files::WRITTEN_FILES;
    use serde_json::{Value, from_value, json};

    use super::*;

    fn template(links: Option<Value>) -> PodTemplateSpec {
        let annotations = links.map(|links| json!({WRITTEN_FILES: "shop", ANNOTATION: links.to_string()}));
        let container = json!({"name": "shop", "volumeMounts": [{"name": "v", "mountPath": "/data"}]});
        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "shop-data"}});
        from_value(
            json!({"metadata": {"annotations": annotations}, "spec": {"containers": [container], "volumes": [volume]}}),
        )
        .unwrap()
    }

    #[test]
    fn link_with_another_target_leaves_its_data() {
        let single = template(Some(json!({"/app/users/a.db": "/data/a.db"})));
        let pair = template(Some(json!({"/app/users/a.db": "/data/users/a.db", "/app/a.db": "/data/a.db"})));
        let expected = ["leaves the data of /app/users/a.db in /data/a.db (`files` of a volume in coracle.toml)"];

        for old in [&single, &template(None)] {
            assert_eq!(left_behind(old, &single, "shop"), [""; 0]);
            assert_eq!(left_behind(old, &pair, "shop"), expected);
        }
    }
}
