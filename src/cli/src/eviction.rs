//! How a node keeps itself usable: the options of `agent` and `up` for that, called as Kubernetes' own kubelet calls them.

use std::time::Duration;

use clap::Args;
use kubelet::{EvictionSettings, ImageGcPolicy, parse_duration};

use crate::CliError;

/// When pods and images have to go.
#[derive(Debug, Args, Clone)]
pub struct EvictionOptions {
    /// Pods have to go at once when there is less: of memory.available, nodefs.available, nodefs.inodesFree,
    /// imagefs.available, imagefs.inodesFree or pid.available, an amount or a part
    #[arg(
        long,
        env = "CORACLE_EVICTION_HARD",
        value_name = "SIGNAL<AMOUNT",
        value_delimiter = ',',
        // design: a kubelet wants 10 and 15 % of its disks free, which the disks of edge machines and laptops seldom are.
        default_value = "memory.available<100Mi,nodefs.available<5%,nodefs.inodesFree<5%,imagefs.available<5%,imagefs.inodesFree<5%"
    )]
    pub eviction_hard: Vec<String>,
    /// The same where it lasts for longer than the grace period of that signal
    #[arg(long, env = "CORACLE_EVICTION_SOFT", value_name = "SIGNAL<AMOUNT", value_delimiter = ',')]
    pub eviction_soft: Vec<String>,
    /// How long that is let be, as memory.available=1m30s
    #[arg(long, env = "CORACLE_EVICTION_SOFT_GRACE_PERIOD", value_name = "SIGNAL=TIME", value_delimiter = ',')]
    pub eviction_soft_grace_period: Vec<String>,
    /// How much more than the threshold there is to be before no further pod has to go
    #[arg(long, env = "CORACLE_EVICTION_MINIMUM_RECLAIM", value_name = "SIGNAL=AMOUNT", value_delimiter = ',')]
    pub eviction_minimum_reclaim: Vec<String>,
    /// For how long the node says that it has too little after it had
    #[arg(long, env = "CORACLE_EVICTION_PRESSURE_TRANSITION_PERIOD", default_value = "5m", value_name = "TIME", value_parser = parse_duration)]
    pub eviction_pressure_transition_period: Duration,
    /// Images that nobody uses go when so many percent of their disk are taken; 100 for never
    #[arg(long, env = "CORACLE_IMAGE_GC_HIGH_THRESHOLD", default_value_t = 85, value_name = "PERCENT")]
    pub image_gc_high_threshold: u32,
    /// Until no more percent than these are
    #[arg(long, env = "CORACLE_IMAGE_GC_LOW_THRESHOLD", default_value_t = 80, value_name = "PERCENT")]
    pub image_gc_low_threshold: u32,
    /// Only images that have been here for so long
    #[arg(long, env = "CORACLE_IMAGE_MINIMUM_GC_AGE", default_value = "2m", value_name = "TIME", value_parser = parse_duration)]
    pub image_minimum_gc_age: Duration,
    /// Images that nobody has used for so long go always; 0 for never
    #[arg(long, env = "CORACLE_IMAGE_MAXIMUM_GC_AGE", default_value = "0", value_name = "TIME", value_parser = parse_duration)]
    pub image_maximum_gc_age: Duration,
}

impl EvictionOptions {
    /// What they say.
    ///
    /// # Errors
    /// When that means nothing.
    pub fn read(&self) -> Result<(EvictionSettings, ImageGcPolicy), CliError> {
        let eviction = EvictionSettings::parse(
            &self.eviction_hard,
            &self.eviction_soft,
            &self.eviction_soft_grace_period,
            &self.eviction_minimum_reclaim,
            self.eviction_pressure_transition_period,
        );
        let eviction = eviction.map_err(|why| CliError::Usage(format!("eviction thresholds: {why}")))?;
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
