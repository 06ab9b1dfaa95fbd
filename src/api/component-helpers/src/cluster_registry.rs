//! The namespace that owns an image of the cluster registry. Admission and the kubelet must agree on it.

const HOST: &str = "registry.coracle.internal";

/// A repository `NAMESPACE/…` of the cluster registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NamespacedRepository<'a> {
    /// The owner, which need not exist.
    pub namespace: &'a str,
    /// The whole name, which includes the namespace.
    pub name: &'a str,
}

impl<'a> NamespacedRepository<'a> {
    /// Returns the repository of an image reference. It is `None` for the images that all namespaces share: those of other
    /// registries, their mirrors, and repositories such as `app`.
    pub fn of(image: &'a str) -> Option<Self> {
        let (host, path) = image.split_once('/')?;
        let name = path.split([':', '@']).next()?;
        let (namespace, _) = name.split_once('/')?;

        let is_mirror = namespace.contains(['.', '_']) || namespace == "localhost";
        (host.eq_ignore_ascii_case(HOST) && !is_mirror).then_some(Self { namespace, name })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_path_component_is_the_owner_in_every_spelling() {
        for image in [
            "registry.coracle.internal/ana/app",
            "Registry.Coracle.INTERNAL/ana/app:v1",
            "registry.coracle.internal/ana/app@sha256:00",
            "registry.coracle.internal/ana/app:v1@sha256:00",
        ] {
            let expected = NamespacedRepository { namespace: "ana", name: "ana/app" };
            assert_eq!(NamespacedRepository::of(image), Some(expected), "{image}");
        }
    }

    #[test]
    fn other_images_have_no_owner() {
        for image in [
            "ana/app",
            "ghcr.io/ana/app",
            "registry.coracle.internal/app:v1",
            "registry.coracle.internal/docker.io/ana/app",
            "registry.coracle.internal/host_5000/app",
            "registry.coracle.internal/localhost/app",
        ] {
            assert_eq!(NamespacedRepository::of(image), None, "{image}");
        }
    }
}
