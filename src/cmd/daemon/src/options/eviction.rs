//! The eviction and image garbage collection options of `agent` and `up`, named as in the upstream kubelet.

use std::time::Duration;

use clap::Args;
use cli_base::{CliError, heading};
use kubelet::{EvictionSettings, ImageGcPolicy};

/// Thresholds for Pod eviction and image garbage collection.
#[derive(Debug, Args, Clone)]
#[command(next_help_heading = heading::EVICTION)]
pub struct EvictionOptions {
    /// Thresholds that trigger immediate Pod eviction, as a quantity or a percentage. Signals: memory.available,
    /// nodefs.available, nodefs.inodesFree, imagefs.available, imagefs.inodesFree, pid.available
    #[arg(
        long,
        env = "CORACLE_EVICTION_HARD",
        value_name = "SIGNAL<QUANTITY",
        value_delimiter = ',',
        // Upstream wants 10% and 15% of the disks free, which edge devices and laptops seldom have.
        default_value = "memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%,imagefs.available<5%,imagefs.inodesFree<5%"
    )]
    pub eviction_hard: Vec<String>,
    /// Thresholds that trigger Pod eviction once they have been crossed for the signal's grace period
    #[arg(long, env = "CORACLE_EVICTION_SOFT", value_name = "SIGNAL<QUANTITY", value_delimiter = ',')]
    pub eviction_soft: Vec<String>,
    /// Grace period of each soft eviction threshold, such as memory.available=1m30s
    #[arg(long, env = "CORACLE_EVICTION_SOFT_GRACE_PERIOD", value_name = "SIGNAL=DURATION", value_delimiter = ',')]
    pub eviction_soft_grace_period: Vec<String>,
    /// Amount to reclaim beyond a threshold before eviction stops
    #[arg(long, env = "CORACLE_EVICTION_MINIMUM_RECLAIM", value_name = "SIGNAL=QUANTITY", value_delimiter = ',')]
    pub eviction_minimum_reclaim: Vec<String>,
    /// How long the node keeps a pressure condition after the pressure has ended
    #[arg(long, env = "CORACLE_EVICTION_PRESSURE_TRANSITION_PERIOD", default_value = "5m", value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    pub eviction_pressure_transition_period: Duration,
    /// Disk usage, in percent, at which image garbage collection starts; 100 disables it
    #[arg(long, env = "CORACLE_IMAGE_GC_HIGH_THRESHOLD", default_value_t = 85, value_name = "PERCENT", help_heading = heading::IMAGE_GC)]
    pub image_gc_high_threshold: u32,
    /// Disk usage, in percent, at which image garbage collection stops
    #[arg(long, env = "CORACLE_IMAGE_GC_LOW_THRESHOLD", default_value_t = 80, value_name = "PERCENT", help_heading = heading::IMAGE_GC)]
    pub image_gc_low_threshold: u32,
    /// Minimum age of an image before it may be garbage collected
    #[arg(long, env = "CORACLE_IMAGE_MINIMUM_GC_AGE", default_value = "2m", value_name = "DURATION", value_parser = apimachinery::duration::parse, help_heading = heading::IMAGE_GC)]
    pub image_minimum_gc_age: Duration,
    /// Remove images that have been unused for this long, regardless of disk usage; 0 disables this
    #[arg(long, env = "CORACLE_IMAGE_MAXIMUM_GC_AGE", default_value = "0", value_name = "DURATION", value_parser = apimachinery::duration::parse, help_heading = heading::IMAGE_GC)]
    pub image_maximum_gc_age: Duration,
}

impl EvictionOptions {
    /// Parses and validates the options.
    ///
    /// # Errors
    /// Fails if a threshold is malformed or the values are inconsistent.
    pub fn read(&self) -> Result<(EvictionSettings, ImageGcPolicy), CliError> {
        let eviction = EvictionSettings::parse(
            &self.eviction_hard,
            &self.eviction_soft,
            &self.eviction_soft_grace_period,
            &self.eviction_minimum_reclaim,
            self.eviction_pressure_transition_period,
        );
        let eviction = eviction.map_err(|error| CliError::Usage(format!("invalid eviction thresholds: {error}")))?;

        let images = ImageGcPolicy {
            high_percent: self.image_gc_high_threshold,
            low_percent: self.image_gc_low_threshold,
            age_min: self.image_minimum_gc_age,
            age_max: self.image_maximum_gc_age,
        };
        images.check().map_err(|error| CliError::Usage(error.to_string()))?;
        Ok((eviction, images))
    }
}
