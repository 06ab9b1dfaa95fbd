//! The RuntimeClass handler `nvidia`, which turns `NVIDIA_VISIBLE_DEVICES` into CDI requests.

use cri::v1;
use runtime_oci::cdi::is_qualified_name;

use crate::cdi::{ANNOTATION_PREFIX, CdiError};

/// The handler's name. Under any other handler the variable grants nothing.
pub const HANDLER: &str = "nvidia";
/// The start of a GPU's CDI name. The variable cannot name devices of another kind.
pub const DEVICE_PREFIX: &str = "nvidia.com/gpu=";
const VARIABLE: &str = "NVIDIA_VISIBLE_DEVICES";
/// The device plugin's ID for the only GPU of a Jetson. The generated CDI spec does not list it.
const TEGRA_ID: &str = "tegra";

/// Requests the GPUs that the variable names. The container's value overrides that of the image, `image_env`.
pub fn request_devices(config: &mut v1::ContainerConfig, image_env: &[String]) -> Result<(), CdiError> {
    // CUDA images set the variable to `all`, which must not widen an allocation that a plugin has made through CDI.
    let annotations = config.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    let mut allocated = annotations.map(|(_, names)| names).chain(config.cdi_devices.iter().map(|device| &device.name));
    if allocated.any(|name| name.contains("nvidia.com/")) {
        return Ok(());
    }

    let own = config.envs.iter().rfind(|pair| pair.key == VARIABLE).map(|pair| pair.value.as_str());
    let inherited = image_env.iter().rev().find_map(|pair| pair.strip_prefix(VARIABLE)?.strip_prefix('='));
    let ids: Vec<_> =
        own.or(inherited).unwrap_or_default().split(',').map(str::trim).filter(|id| !id.is_empty()).collect();
    if ids.iter().any(|id| matches!(*id, "none" | "void")) {
        return Ok(());
    }

    for id in ids {
        let id = if id == TEGRA_ID { "0" } else { id };
        let name = format!("{DEVICE_PREFIX}{}", id.strip_prefix(DEVICE_PREFIX).unwrap_or(id));
        if !is_qualified_name(&name) {
            return Err(CdiError::InvalidGpu(id.to_owned()));
        }
        config.cdi_devices.push(v1::CdiDevice { name });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(own: Option<&str>, allocated: Option<&str>) -> Result<String, CdiError> {
        let mut config = v1::ContainerConfig {
            envs: Vec::from_iter(own.map(|value| v1::KeyValue { key: VARIABLE.to_owned(), value: value.to_owned() })),
            cdi_devices: Vec::from_iter(allocated.map(|name| v1::CdiDevice { name: name.to_owned() })),
            ..Default::default()
        };
        request_devices(&mut config, &[format!("{VARIABLE}=all")])?;
        Ok(config.cdi_devices.into_iter().map(|device| device.name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn variable_of_the_container_or_image_selects_gpus() {
        for (own, expected) in [
            (None, "nvidia.com/gpu=all"),
            (Some("0, GPU-1f,1:0"), "nvidia.com/gpu=0 nvidia.com/gpu=GPU-1f nvidia.com/gpu=1:0"),
            (Some("nvidia.com/gpu=2"), "nvidia.com/gpu=2"),
            (Some("tegra"), "nvidia.com/gpu=0"),
            (Some("none"), ""),
            (Some("void"), ""),
            (Some(""), ""),
        ] {
            assert_eq!(requests(own, None).expect("valid IDs"), expected, "{own:?}");
        }
    }

    #[test]
    fn variable_cannot_name_other_devices_or_widen_an_allocation() {
        assert!(matches!(requests(Some("vendor.com/disk=0"), None), Err(CdiError::InvalidGpu(_))));
        assert_eq!(requests(None, Some("nvidia.com/gpu=1")).expect("valid IDs"), "nvidia.com/gpu=1");
    }
}
