//! Eviction thresholds, parsed from the syntax of the upstream kubelet's flags.

use std::{collections::BTreeMap, time::Duration};

use apimachinery::quantity::{Format, Quantity};
use fs_utils::disk_budget::{self, DiskBudget};

use super::Pressure;
use crate::config::ConfigError;

const HUNDRED_PERCENT: i64 = disk_budget::HUNDRED_PERCENT.cast_signed();

/// An eviction signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available`
    Memory,
    /// `nodefs.available`: the filesystem with volumes and logs.
    NodeFs,
    /// `nodefs.inodesFree`
    NodeFsInodes,
    /// `imagefs.available`: the filesystem with images and writable layers.
    ImageFs,
    /// `imagefs.inodesFree`
    ImageFsInodes,
    /// `pid.available`
    Pids,
}

impl Signal {
    const ALL: [Self; 6] =
        [Self::Memory, Self::NodeFs, Self::NodeFsInodes, Self::ImageFs, Self::ImageFsInodes, Self::Pids];

    /// Returns the name that flags and metrics use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::NodeFs => "nodefs.available",
            Self::NodeFsInodes => "nodefs.inodesFree",
            Self::ImageFs => "imagefs.available",
            Self::ImageFsInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    fn from_name(name: &str) -> Result<Self, ConfigError> {
        let found = Self::ALL.into_iter().find(|signal| signal.name() == name);
        found.ok_or_else(|| ConfigError(format!("unsupported eviction signal {name}")))
    }

    /// Returns the node condition that this signal maps to.
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory => Pressure::Memory,
            Self::Pids => Pressure::Pids,
            _disk => Pressure::Disk,
        }
    }

    /// Returns the resource name used in events and status messages.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// Formats an amount of this signal as a canonical quantity.
    pub fn format_quantity(self, amount: i64) -> String {
        let format = match self {
            Self::Memory | Self::NodeFs | Self::ImageFs => Format::BinarySi,
            _counted => Format::DecimalSi,
        };
        Quantity::from_i64(amount, format).canonical()
    }
}

/// An absolute quantity or a percentage of capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Value {
    Absolute(i64),
    /// In thousandths of a percent.
    Percentage(i64),
}

impl Value {
    fn parse(text: &str) -> Result<Self, ConfigError> {
        let number = |text: &str| {
            text.parse::<Quantity>().map_err(|error| ConfigError(format!("invalid quantity {text:?}: {error}")))
        };
        match text.strip_suffix('%') {
            Some(percent) => Ok(Self::Percentage(number(percent)?.milli_value())),
            None => Ok(Self::Absolute(number(text)?.value())),
        }
    }

    fn of(self, capacity: i64) -> i64 {
        match self {
            Self::Absolute(amount) => amount,
            Self::Percentage(percentage) => {
                i64::try_from(i128::from(capacity) * i128::from(percentage) / i128::from(HUNDRED_PERCENT))
                    .unwrap_or(i64::MAX)
            }
        }
    }
}

/// A hard or soft eviction threshold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Threshold {
    /// The signal that is compared with the threshold.
    pub signal: Signal,
    value: Value,
    /// How long the threshold must be met before eviction. Zero for a hard threshold.
    pub grace: Duration,
    /// The minimum amount to reclaim beyond the threshold.
    reclaim: Option<Value>,
}

impl Threshold {
    /// Returns the amount of `capacity` that must stay available.
    pub fn min_available(&self, capacity: i64) -> i64 {
        self.value.of(capacity)
    }

    /// Returns the threshold plus the minimum reclaim, the level at which eviction stops.
    pub fn reclaim_target(&self, capacity: i64) -> i64 {
        self.min_available(capacity).saturating_add(self.reclaim.map_or(0, |reclaim| reclaim.of(capacity)))
    }
}

/// Node-pressure eviction configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EvictionSettings {
    /// The hard thresholds followed by the soft ones.
    pub thresholds: Vec<Threshold>,
    /// How long a pressure condition stays true after its threshold was last met.
    pub transition: Duration,
}

impl EvictionSettings {
    /// Parses flag values: `hard` and `soft` like `memory.available<100Mi` or `nodefs.available<10%`, `soft_grace` like
    /// `memory.available=1m30s`, and `reclaim` like `nodefs.available=1Gi`.
    ///
    /// # Errors
    /// Fails if a value is malformed or out of range, or if a soft threshold has no grace period.
    pub fn parse(
        hard: &[String],
        soft: &[String],
        soft_grace: &[String],
        reclaim: &[String],
        transition: Duration,
    ) -> Result<Self, ConfigError> {
        let parse_period = |text| apimachinery::duration::parse(text).map_err(|error| ConfigError(error.to_string()));
        let periods = pairs(soft_grace, '=')?.into_iter().map(|(signal, text)| Ok((signal, parse_period(text)?)));
        let periods: BTreeMap<Signal, Duration> = periods.collect::<Result<_, ConfigError>>()?;
        let reclaimed = pairs(reclaim, '=')?.into_iter().map(|(signal, text)| Ok((signal, parse_min_reclaim(text)?)));
        let reclaimed: BTreeMap<Signal, Value> = reclaimed.collect::<Result<_, ConfigError>>()?;
        let mut thresholds = Vec::new();
        for (statements, is_soft) in [(hard, false), (soft, true)] {
            for (signal, text) in pairs(statements, '<')? {
                let Some(value) = parse_threshold(text)? else { continue };
                let grace = match periods.get(&signal) {
                    _ if !is_soft => Duration::ZERO,
                    Some(period) => *period,
                    None => {
                        return Err(ConfigError(format!("soft threshold {text} needs a grace period for its signal")));
                    }
                };
                thresholds.push(Threshold { signal, value, grace, reclaim: reclaimed.get(&signal).copied() });
            }
        }

        Ok(Self { thresholds, transition })
    }

    /// Returns the budget that keeps Coracle's own writes from crossing a hard threshold for disk space.
    pub fn disk_budget(&self) -> DiskBudget {
        let mut budget = DiskBudget::default();
        for threshold in &self.thresholds {
            if !matches!(threshold.signal, Signal::NodeFs | Signal::ImageFs) || !threshold.grace.is_zero() {
                continue;
            }
            let (field, value) = match threshold.value {
                Value::Absolute(bytes) => (&mut budget.eviction_bytes, bytes),
                Value::Percentage(percentage) => (&mut budget.eviction_millipercent, percentage),
            };
            *field = value.unsigned_abs().max(*field);
        }
        budget
    }

    /// Returns the part of `capacity` that hard thresholds exclude from the node's allocatable.
    pub fn reserved(&self, signal: Signal, capacity: u64) -> u64 {
        let capacity = i64::try_from(capacity).unwrap_or(i64::MAX);
        let hard = self.thresholds.iter().filter(|threshold| threshold.signal == signal && threshold.grace.is_zero());
        let max = hard.map(|threshold| threshold.min_available(capacity)).max().unwrap_or(0);
        u64::try_from(max).unwrap_or(0)
    }
}

fn pairs(statements: &[String], separator: char) -> Result<Vec<(Signal, &str)>, ConfigError> {
    let statements = statements.iter().map(|text| text.trim()).filter(|text| !text.is_empty());
    let pairs = statements.map(|text| {
        let (signal, value) = text
            .split_once(separator)
            .ok_or_else(|| ConfigError(format!("malformed pair {text:?}, expect signal{separator}value")))?;
        Ok((Signal::from_name(signal.trim())?, value.trim()))
    });
    pairs.collect()
}

/// Returns `None` for 0 % and 100 %, which disable the threshold.
fn parse_threshold(text: &str) -> Result<Option<Value>, ConfigError> {
    match Value::parse(text)? {
        Value::Percentage(0 | HUNDRED_PERCENT) => Ok(None),
        Value::Percentage(percentage) if !(0..=HUNDRED_PERCENT).contains(&percentage) => {
            Err(ConfigError(format!("eviction threshold {text} must be between 0% and 100%")))
        }
        Value::Absolute(amount) if amount <= 0 => {
            Err(ConfigError(format!("eviction threshold {text} must be positive")))
        }
        value => Ok(Some(value)),
    }
}

fn parse_min_reclaim(text: &str) -> Result<Value, ConfigError> {
    match Value::parse(text)? {
        Value::Percentage(percentage) if percentage <= 0 => {
            Err(ConfigError(format!("minimum reclaim {text} must be positive")))
        }
        Value::Absolute(amount) if amount < 0 => Err(ConfigError(format!("minimum reclaim {text} cannot be negative"))),
        value => Ok(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(hard: &str, soft: &str, grace: &str, reclaim: &str) -> Result<EvictionSettings, ConfigError> {
        let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        EvictionSettings::parse(&list(hard), &list(soft), &list(grace), &list(reclaim), Duration::ZERO)
    }

    #[test]
    fn thresholds_parse_upstream_flag_syntax() {
        let hard = "memory.available<100Mi,nodefs.available<10%,imagefs.available<0%";
        let settings = parse(hard, "nodefs.available<12.5%", "nodefs.available=1m30s", "nodefs.available=1Gi");
        let settings = settings.expect("valid settings");
        let parsed = settings.thresholds.iter().map(|threshold| {
            (
                threshold.signal,
                threshold.min_available(1 << 40),
                threshold.reclaim_target(1 << 40) - threshold.min_available(1 << 40),
                threshold.grace.as_secs(),
            )
        });

        assert_eq!(
            parsed.collect::<Vec<_>>(),
            [
                (Signal::Memory, 100 << 20, 0, 0),
                (Signal::NodeFs, (1 << 40) / 10, 1 << 30, 0),
                (Signal::NodeFs, 1 << 37, 1 << 30, 90),
            ]
        );
        assert_eq!(settings.reserved(Signal::NodeFs, 1_000), 100);
        assert_eq!(settings.reserved(Signal::Pids, 1_000), 0);
        assert_eq!(parse("", "", "", ""), Ok(EvictionSettings { thresholds: Vec::new(), transition: Duration::ZERO }));
    }

    #[test]
    fn disk_budget_has_the_highest_hard_thresholds_for_space() {
        let hard = "memory.available<4Gi,nodefs.available<1Gi,imagefs.available<7.5%,nodefs.inodesFree<50%";
        let settings = parse(hard, "nodefs.available<20%", "nodefs.available=1m", "").expect("valid settings");
        assert_eq!(settings.disk_budget(), DiskBudget { eviction_bytes: 1 << 30, eviction_millipercent: 7_500 });
    }

    #[test]
    fn invalid_thresholds_are_rejected() {
        for (hard, soft, grace, reclaim, expected) in [
            ("disk<1Gi", "", "", "", "unsupported eviction signal disk"),
            ("memory.available=1Gi", "", "", "", "expect signal<value"),
            ("memory.available<much", "", "", "", "much"),
            ("memory.available<0", "", "", "", "must be positive"),
            ("memory.available<101%", "", "", "", "between"),
            ("", "memory.available<1Gi", "", "", "needs a grace period"),
            ("", "memory.available<1Gi", "memory.available=-1s", "", "invalid duration"),
            ("", "", "", "memory.available=-1Gi", "cannot be negative"),
        ] {
            let message = parse(hard, soft, grace, reclaim).expect_err(expected).to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
