//! `nfs` volumes, which the host's `mount.nfs` mounts once per Pod.

use std::{net::Ipv6Addr, path::Path};

use k8s_openapi::api::core::v1::NFSVolumeSource;

use super::{
    Error, VolumeSpec,
    host::{self, Program},
};

const MOUNT_NFS: Program = Program { name: "mount.nfs", package: "nfs-common or nfs-utils" };

pub(super) async fn publish(spec: &VolumeSpec, source: &NFSVolumeSource, target: &Path) -> Result<(), Error> {
    let export = export(source)?;
    if host::is_mounted(target).await? {
        return Ok(());
    }

    host::create_dir(target).await?;
    MOUNT_NFS.run(&[export.as_ref(), target.as_ref(), "-o".as_ref(), options(spec).as_ref()]).await
}

fn export(NFSVolumeSource { server, path, .. }: &NFSVolumeSource) -> Result<String, Error> {
    if server.starts_with('-') {
        return Err(Error::NfsServer(server.clone()));
    }
    Ok(if server.parse::<Ipv6Addr>().is_ok() { format!("[{server}]:{path}") } else { format!("{server}:{path}") })
}

/// Of two conflicting options, the later one applies.
fn options(spec: &VolumeSpec) -> String {
    // The kubelet retries, and reports each failure.
    let mut options = vec!["retry=0"];
    options.extend(spec.mount_options.iter().map(String::as_str));
    // With `bg`, a failed mount would succeed, and the Pod would write to the node's disk.
    options.push("fg");
    options.extend(spec.read_only.then_some("ro"));
    options.join(",")
}

#[cfg(test)]
mod tests {
    use super::{super::Source, *};

    fn source(server: &str) -> NFSVolumeSource {
        NFSVolumeSource { server: server.to_owned(), path: "/a b".to_owned(), read_only: Some(true) }
    }

    #[test]
    fn server_is_a_host_and_never_an_option() {
        assert_eq!(export(&source("nas")).ok().as_deref(), Some("nas:/a b"));
        assert_eq!(export(&source("fd00::1")).ok().as_deref(), Some("[fd00::1]:/a b"));
        assert!(matches!(export(&source("-oremount")), Err(Error::NfsServer(_))));
    }

    #[test]
    fn mount_options_cannot_override_read_only_or_foreground() {
        let mut spec = VolumeSpec::new(&Default::default(), "v", Source::Nfs(source("nas")));
        spec.mount_options = vec!["rw".to_owned(), "bg".to_owned()];
        assert_eq!(options(&spec), "retry=0,rw,bg,fg,ro");
    }
}
