//! The check of the kernel's networking features, in either datapath.

use cluster_network::{ClusterNetwork, Datapath};
use daemon::network::host::check_privileges;
use node_network::kernel_features::{self, Feature, FeatureError, Purpose};

use super::report::{Report, Status};

const CHECK: &str = "kernel-network";

/// `network` is `None` if the cluster's configuration is not known.
pub fn check(network: Option<ClusterNetwork>, has_external_cni: bool, report: &mut Report) {
    if let Err(reason) = check_privileges() {
        return report.skip(CHECK, reason.to_string());
    }

    match kernel_features::check_all() {
        Ok(()) => report.ok(CHECK, "the kernel has every feature that the datapaths use"),
        Err(FeatureError::Missing(features)) => {
            let network = network.filter(|network| network.datapath() == Datapath::Kernel);
            let required = network.map(|network| Purpose::required(&network, has_external_cni)).unwrap_or_default();
            features.into_iter().for_each(|feature| add_missing(feature, &required, report));
        }
        Err(error) => report.skip(CHECK, error.to_string()),
    }
}

fn add_missing(feature: &Feature, required: &[Purpose], report: &mut Report) {
    let message = format!("the kernel lacks {feature}, needed for {}", feature.purpose);
    report.add(CHECK, severity(feature.purpose, required), message).fix(feature.fix());
}

/// Many hosts disable IPv6, for example, on purpose, and `--strict` must pass there.
fn severity(purpose: Purpose, required: &[Purpose]) -> Status {
    if required.contains(&purpose) {
        Status::Fail
    } else if purpose.is_opt_in() {
        Status::Skip
    } else {
        Status::Warn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_feature_fails_only_if_the_cluster_requires_it() {
        assert_eq!(severity(Purpose::Datapath, &[]), Status::Warn);
        assert_eq!(severity(Purpose::Datapath, &Purpose::basic(false)), Status::Fail);
        assert_eq!(severity(Purpose::Tproxy, &Purpose::basic(false)), Status::Warn);
        assert_eq!(severity(Purpose::DualStack, &Purpose::basic(false)), Status::Skip);
        assert_eq!(severity(Purpose::DualStack, &[Purpose::DualStack]), Status::Fail);
    }
}
