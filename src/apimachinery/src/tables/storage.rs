//! Table cells for PVs, PVCs, storage classes, CSI objects and DRA resources.

use serde_json::Value;

use super::cell::RowSource;

const CLASS_ANNOTATION: &str = "/metadata/annotations/volume.beta.kubernetes.io~1storage-class";

pub(super) fn core_cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    let phase = || if row.is_deleting() { "Terminating" } else { row.string("/status/phase") }.into();
    let class = || match row.string(CLASS_ANNOTATION) {
        "" => row.string("/spec/storageClassName").into(),
        class => class.into(),
    };

    let attributes = row.string_or("/spec/volumeAttributesClassName", "<unset>");
    let mode = row.string_or("/spec/volumeMode", "<unset>");
    Some(match resource {
        "persistentvolumes" => {
            let claim = row.get("/spec/claimRef").map_or_else(String::new, |_| {
                format!("{}/{}", row.string("/spec/claimRef/namespace"), row.string("/spec/claimRef/name"))
            });
            vec![
                row.name(),
                row.string("/spec/capacity/storage").into(),
                access_modes(row.items("/spec/accessModes")).into(),
                row.string("/spec/persistentVolumeReclaimPolicy").into(),
                phase(),
                claim.into(),
                class(),
                attributes,
                row.string("/status/reason").into(),
                row.age(),
                mode,
            ]
        }
        "persistentvolumeclaims" => {
            let volume = row.string("/spec/volumeName");
            let bound = |text: String| if volume.is_empty() { "".into() } else { Value::from(text) };
            vec![
                row.name(),
                phase(),
                volume.into(),
                bound(row.string("/status/capacity/storage").to_owned()),
                bound(access_modes(row.items("/status/accessModes"))),
                class(),
                attributes,
                row.age(),
                mode,
            ]
        }
        _ => return None,
    })
}

pub(super) fn cells(resource: &str, row: &RowSource<'_>) -> Option<Vec<Value>> {
    Some(match resource {
        "storageclasses" => {
            let default = |name: &str| {
                row.string(&format!("/metadata/annotations/{name}.kubernetes.io~1is-default-class")) == "true"
            };
            let name = row.string("/metadata/name");
            let name = if default("storageclass") || default("storageclass.beta") {
                format!("{name} (default)")
            } else {
                name.to_owned()
            };

            vec![
                name.into(),
                row.string("/provisioner").into(),
                row.string_or("/reclaimPolicy", "Delete"),
                row.string_or("/volumeBindingMode", "Immediate"),
                row.flag("/allowVolumeExpansion").into(),
                row.age(),
            ]
        }
        "csidrivers" => {
            let audiences: Vec<&str> = row
                .items("/spec/tokenRequests")
                .iter()
                .map(|request| request["audience"].as_str().unwrap_or_default())
                .collect();

            let modes: Vec<&str> = row.items("/spec/volumeLifecycleModes").iter().filter_map(Value::as_str).collect();
            vec![
                row.name(),
                row.get("/spec/attachRequired").is_none_or(|value| value == true).into(),
                row.flag("/spec/podInfoOnMount").into(),
                row.flag("/spec/storageCapacity").into(),
                if audiences.is_empty() { "<unset>".into() } else { audiences.join(",").into() },
                row.flag("/spec/requiresRepublish").into(),
                if modes.is_empty() { "<none>".into() } else { modes.join(",").into() },
                row.age(),
            ]
        }
        "csinodes" => vec![row.name(), row.items("/spec/drivers").len().into(), row.age()],
        "volumeattachments" => vec![
            row.name(),
            row.string("/spec/attacher").into(),
            row.string("/spec/source/persistentVolumeName").into(),
            row.string("/spec/nodeName").into(),
            row.flag("/status/attached").into(),
            row.age(),
        ],
        "volumeattributesclasses" => vec![row.name(), row.string("/driverName").into(), row.age()],
        "resourceclaims" => vec![row.name(), claim_state(row).into(), row.age()],
        "resourceclaimtemplates" | "deviceclasses" => vec![row.name(), row.age()],
        "resourceslices" => {
            let pool = row.string("/spec/pool/name").into();
            vec![
                row.name(),
                row.string_or("/spec/nodeName", "<unset>"),
                row.string("/spec/driver").into(),
                pool,
                row.age(),
            ]
        }
        _ => return None,
    })
}

/// Abbreviates access modes, as in `RWO,ROX`.
fn access_modes(modes: &[Value]) -> String {
    let short =
        [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];
    let abbreviations: Vec<&str> =
        short.into_iter().filter(|(mode, _)| modes.iter().any(|given| given == mode)).map(|(_, short)| short).collect();
    abbreviations.join(",")
}

fn claim_state(row: &RowSource<'_>) -> String {
    let mut states = Vec::new();
    if row.is_deleting() {
        states.push("deleted");
    }

    match row.get("/status/allocation") {
        None if !row.is_deleting() => states.push("pending"),
        None => {}
        Some(_) => {
            states.push("allocated");
            if !row.items("/status/reservedFor").is_empty() {
                states.push("reserved");
            }
        }
    }
    states.join(",")
}
