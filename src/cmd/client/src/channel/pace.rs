//! The options that set the [`Plan`] of a rollout.

use std::time::Duration;

use apimachinery::duration;
use clap::Args;
use cli_base::heading;
use component_base::{Clock, SystemClock};
use fleet::{
    Window, WindowError,
    plan::{Amount, Plan},
};

/// The waves of a rollout.
#[derive(Debug, Args, Clone, Default)]
pub struct Pace {
    /// Sites that have the version after each wave, such as 5,25%. The last wave has all. Defaults to 5,25% for more than ten sites,
    /// unless all have run the version before, and otherwise to 100%
    #[arg(long, value_name = "SITES", value_delimiter = ',', value_parser = parse_wave, help_heading = heading::FLEET)]
    waves: Vec<Amount>,
    /// Failed or degraded sites that do not halt the rollout, as a number or a percentage of those that it has reached. Defaults to 0
    #[arg(long, value_name = "SITES", help_heading = heading::FLEET)]
    max_failed: Option<Amount>,
    /// Time for which the sites must be healthy before the next wave. Defaults to 3m
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, help_heading = heading::FLEET)]
    soak: Option<Duration>,
}

/// The maintenance window of a rollout.
#[derive(Debug, Args)]
pub struct WindowOptions {
    /// Starts of the periods in which sites may get the version, as a cron schedule such as `CRON_TZ=Europe/Berlin 0 2 * * *`
    #[arg(long, value_name = "SCHEDULE", help_heading = heading::FLEET)]
    window: Option<String>,
    /// Length of each period
    #[arg(long, default_value = "4h", value_name = "DURATION", value_parser = duration::parse, requires = "window", help_heading = heading::FLEET)]
    window_duration: Duration,
}

impl Pace {
    pub(super) fn plan(&self) -> Plan {
        Plan {
            waves: Some(self.waves.clone()).filter(|waves| !waves.is_empty()),
            max_failed: self.max_failed,
            soak_seconds: self.soak.map(|soak| soak.as_secs()),
            window: None,
        }
    }
}

impl WindowOptions {
    pub(super) fn window(&self) -> Result<Option<Window>, WindowError> {
        self.window.clone().map(|schedule| Window::new(schedule, self.window_duration, SystemClock.now())).transpose()
    }
}

fn parse_wave(text: &str) -> Result<Amount, String> {
    match text.parse::<Amount>().map_err(|error| error.to_string())? {
        Amount::Sites(0) | Amount::Percent(0) => Err("a wave needs at least one site".to_owned()),
        amount => Ok(amount),
    }
}
