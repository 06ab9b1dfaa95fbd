//! The failover options of `server` and `up`.

use std::{net::IpAddr, time::Duration};

use clap::{ArgAction, Args};
use cli_base::heading;
use server::{DefaultTolerationSeconds, FailoverConfig, NodeGracePeriods};

/// A kubelet renews its Lease every 10 s.
const MONITOR_GRACE_PERIOD_MIN: Duration = Duration::from_secs(15);
const FAST_FAILOVER_GRACE_PERIOD_MIN: Duration = Duration::from_secs(1);
/// Keeps deadlines from overflowing.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The response to the failure of a server or a node.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::FAILOVER)]
pub struct FailoverOptions {
    /// Unused IP in the servers' subnet, on which one healthy host serves the API, Ingresses and LoadBalancer
    /// Services. Use the same value on all servers
    #[arg(long, env = "CORACLE_VIRTUAL_IP", value_name = "IP")]
    pub virtual_ip: Option<IpAddr>,
    /// Detect failed nodes within seconds and start replacements for their stateless Pods. The value is stored for the
    /// whole cluster. Defaults to the stored value, and to true in a new cluster
    #[arg(long, env = "CORACLE_FAST_FAILOVER", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    fast_failover: Option<bool>,
    /// How long a node must be unreachable before fast failover treats it as failed; at least 1s
    #[arg(long, env = "CORACLE_FAST_FAILOVER_GRACE_PERIOD", default_value = "1500ms", value_name = "DURATION", value_parser = fast_failover_grace_period)]
    fast_failover_grace_period: Duration,
    /// How long a node may send no heartbeat before it is marked unreachable; at least 15s
    #[arg(long, env = "CORACLE_NODE_MONITOR_GRACE_PERIOD", default_value = "50s", value_name = "DURATION", value_parser = monitor_grace_period)]
    node_monitor_grace_period: Duration,
    /// How long a new Pod tolerates a node that is not ready, unless it has its own toleration
    #[arg(long, env = "CORACLE_DEFAULT_NOT_READY_TOLERATION_SECONDS", default_value_t = DefaultTolerationSeconds::default().not_ready, value_name = "SECONDS")]
    default_not_ready_toleration_seconds: u32,
    /// How long a new Pod tolerates an unreachable node, unless it has its own toleration
    #[arg(long, env = "CORACLE_DEFAULT_UNREACHABLE_TOLERATION_SECONDS", default_value_t = DefaultTolerationSeconds::default().unreachable, value_name = "SECONDS")]
    default_unreachable_toleration_seconds: u32,
}

impl From<&FailoverOptions> for FailoverConfig {
    fn from(options: &FailoverOptions) -> Self {
        Self {
            virtual_ip: options.virtual_ip,
            fast_failover: options.fast_failover,
            node_grace_periods: NodeGracePeriods {
                monitor: options.node_monitor_grace_period,
                fast_failover: options.fast_failover_grace_period,
            },
            default_toleration_seconds: DefaultTolerationSeconds {
                not_ready: options.default_not_ready_toleration_seconds,
                unreachable: options.default_unreachable_toleration_seconds,
            },
        }
    }
}

fn monitor_grace_period(text: &str) -> Result<Duration, String> {
    grace_period(text, MONITOR_GRACE_PERIOD_MIN)
}

fn fast_failover_grace_period(text: &str) -> Result<Duration, String> {
    grace_period(text, FAST_FAILOVER_GRACE_PERIOD_MIN)
}

fn grace_period(text: &str, min: Duration) -> Result<Duration, String> {
    let period = apimachinery::duration::parse(text).map_err(|error| error.to_string())?;
    if !(min..=GRACE_PERIOD_MAX).contains(&period) {
        return Err(format!("expected at least {min:?} and at most a year"));
    }
    Ok(period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_periods_are_bounded() {
        assert_eq!(fast_failover_grace_period("1500ms"), Ok(Duration::from_millis(1500)));
        assert_eq!(monitor_grace_period("15s"), Ok(MONITOR_GRACE_PERIOD_MIN));
        assert!(monitor_grace_period("14s").unwrap_err().contains("at least 15s"));
        for text in ["999ms", "-2s", "9000h", "soon"] {
            assert!(fast_failover_grace_period(text).is_err(), "{text}");
        }
    }
}
