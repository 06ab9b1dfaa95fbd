//! Selects the entries of an index by their platforms.
//!
//! As in containerd, a host also runs images for older variants of its architecture, and a 64-bit host runs the 32-bit
//! images of its family, in decreasing order of preference.

use std::{fmt, sync::LazyLock};

use serde::{Deserialize, Serialize};

use crate::{Descriptor, manifest::null_as_default};

/// An architecture and its variant.
type Target = (&'static str, &'static str);

/// The versions of Armv8 after 8.0, each with the features in `/proc/cpuinfo` that it makes mandatory.
const ARMV8: [(&str, &[&str]); 9] = [
    ("v8.1", &["atomics", "asimdrdm", "crc32"]),
    ("v8.2", &["dcpop"]),
    ("v8.3", &["jscvt", "fcma", "lrcpc"]),
    ("v8.4", &["uscat", "ilrcpc", "flagm"]),
    ("v8.5", &["dcpodp", "flagm2", "frint", "sb"]),
    ("v8.6", &["bf16", "i8mm"]),
    ("v8.7", &["wfxt"]),
    ("v8.8", &["mops", "hbc"]),
    ("v8.9", &["cssc"]),
];
/// The versions of Armv9. The first is Armv8.5 with SVE2, the second Armv8.6 with SVE2, and so on.
const ARMV9: [&str; 5] = ["v9", "v9.1", "v9.2", "v9.3", "v9.4"];
const ARM64_BASELINE: &[Target] = &[("arm64", ""), ("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")];

/// The platform that a manifest targets. Old images omit the OS, which means Linux.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[expect(missing_docs, reason = "the OCI image specification defines the fields")]
pub struct Platform {
    #[serde(deserialize_with = "null_as_default")]
    pub architecture: String,
    #[serde(deserialize_with = "null_as_default")]
    pub os: String,
    #[serde(deserialize_with = "null_as_default", skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

impl Platform {
    /// Returns the baseline variant of an architecture.
    pub fn linux(architecture: &str) -> Self {
        Self { architecture: architecture.to_owned(), os: "linux".to_owned(), variant: String::new() }
    }

    /// Returns the baseline variant of this host's architecture.
    pub fn host() -> Self {
        Self::linux(supported()[0].0)
    }

    /// Ranks a Linux platform for this host. Lower is better, and `None` means that the host cannot run it.
    pub fn rank(&self) -> Option<usize> {
        supported().iter().position(|target| self.is_linux() && *target == normalize(self))
    }

    /// Whether it is a Wasm platform, under any of the names that tools use.
    pub fn is_wasm(&self) -> bool {
        self.architecture == "wasm" || self.os.starts_with("wasi")
    }

    /// Whether the OS is Linux, or is missing.
    pub fn is_linux(&self) -> bool {
        matches!(self.os.as_str(), "" | "linux")
    }
}

/// Formats the normalized platform as `os/architecture[/variant]`.
impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let os = if self.is_linux() { "linux" } else { &self.os };
        match normalize(self) {
            ("", _) => write!(formatter, "{os}/unknown"),
            (architecture, "") => write!(formatter, "{os}/{architecture}"),
            (architecture, variant) => write!(formatter, "{os}/{architecture}/{variant}"),
        }
    }
}

/// Selects the best entry for this host: Wasm first, then Linux for its CPU, then one without a platform.
pub fn for_host(entries: &[Descriptor]) -> Option<&Descriptor> {
    let linux = || {
        let ranked = entries.iter().filter_map(|entry| Some((entry.platform.as_ref()?.rank()?, entry)));
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, entry)| entry)
    };
    let unspecified = || entries.iter().find(|entry| entry.platform.is_none());
    entries.iter().find(|entry| is_wasm(entry)).or_else(linux).or_else(unspecified)
}

/// Selects the entry that every host of `architecture` can run, with the preferences of [`for_host`].
pub fn for_architecture<'a>(entries: &'a [Descriptor], architecture: &str) -> Option<&'a Descriptor> {
    let unspecified = || entries.iter().find(|entry| entry.platform.is_none());
    entries.iter().find(|entry| is_wasm(entry)).or_else(|| baseline(entries, architecture)).or_else(unspecified)
}

/// Selects the Linux entry that every host of `architecture` can run.
pub fn baseline<'a>(entries: &'a [Descriptor], architecture: &str) -> Option<&'a Descriptor> {
    let wanted = Platform::linux(architecture);
    let is_wanted = |platform: &Platform| platform.is_linux() && normalize(platform) == normalize(&wanted);
    entries.iter().find(|entry| entry.platform.as_ref().is_some_and(is_wanted))
}

/// Whether `entry` is for a host with one of `architectures`: it is Wasm, is Linux for any variant of one, or has no platform.
pub fn may_run_on(entry: &Descriptor, architectures: &[String]) -> bool {
    let is_native =
        |platform: &Platform| platform.is_linux() && architectures.iter().any(|it| it == normalize(platform).0);
    is_wasm(entry) || entry.platform.as_ref().is_none_or(is_native)
}

/// Lists the platforms of an index's entries, for error messages.
pub fn available(entries: &[Descriptor]) -> String {
    let known = entries.iter().filter_map(|entry| entry.platform.as_ref()).filter(|platform| platform.os != "unknown");
    let mut all: Vec<String> = known.map(Platform::to_string).collect();
    all.sort();
    all.dedup();
    if all.is_empty() { "nothing".to_owned() } else { all.join(", ") }
}

fn is_wasm(entry: &Descriptor) -> bool {
    entry.platform.as_ref().is_some_and(Platform::is_wasm)
        || entry.artifact_type.as_deref().is_some_and(|kind| kind.contains("wasm"))
}

/// Returns the canonical architecture and variant, resolving aliases and default variants.
fn normalize(platform: &Platform) -> (&str, &str) {
    let architecture = match platform.architecture.as_str() {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        "i386" => "386",
        "armhf" => "arm",
        other => other,
    };

    let variant = match (architecture, platform.variant.as_str()) {
        ("amd64", "v1") | ("arm64", "v8" | "8" | "v8.0" | "8.0") => "",
        ("arm64", "9" | "v9.0" | "9.0") => "v9",
        ("arm64", other) => {
            let mut versions = ARMV8.iter().map(|(version, _)| *version).chain(ARMV9);
            versions.find(|version| version.strip_prefix('v') == Some(other)).unwrap_or(other)
        }
        ("arm", "") => "v7",
        (_, other) => other,
    };
    (architecture, variant)
}

/// Returns the architectures and variants that this host runs, best first.
fn supported() -> &'static [Target] {
    const AMD64: &[(&str, &str)] = &[("amd64", "v4"), ("amd64", "v3"), ("amd64", "v2"), ("amd64", ""), ("386", "")];
    static ARM64: LazyLock<Vec<Target>> =
        LazyLock::new(|| arm64_targets(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default()));

    match std::env::consts::ARCH {
        "x86_64" => &AMD64[4 - x86_level()..],
        "aarch64" => ARM64.as_slice(),
        "arm" => &ARM64_BASELINE[2..],
        "x86" => &AMD64[4..],
        "riscv64" => &[("riscv64", "")],
        "s390x" => &[("s390x", "")],
        "powerpc64" => &[("ppc64le", "")],
        "loongarch64" => &[("loong64", "")],
        _unsupported => &[("unsupported", "")],
    }
}

/// Returns what an arm64 host with this `/proc/cpuinfo` runs, best first. Linux lists the features that all CPUs have.
fn arm64_targets(cpuinfo: &str) -> Vec<Target> {
    let features = cpuinfo.lines().find_map(|line| line.strip_prefix("Features")).unwrap_or_default();
    let has = |feature: &str| features.split_whitespace().any(|own| own == feature);

    let armv8_minor = ARMV8.iter().take_while(|(_, required)| required.iter().copied().all(has)).count();
    let armv9_versions = if has("sve2") { armv8_minor.saturating_sub(4) } else { 0 };
    let armv8 = ARMV8[..armv8_minor].iter().map(|(version, _)| *version);
    let versions = armv8.chain(ARMV9[..armv9_versions].iter().copied()).rev();
    versions.map(|version| ("arm64", version)).chain(ARM64_BASELINE.iter().copied()).collect()
}

/// Returns the x86-64 microarchitecture level, from 1 to 4.
#[cfg(target_arch = "x86_64")]
fn x86_level() -> usize {
    macro_rules! has {
        ($($feature:tt)+) => { $(std::arch::is_x86_feature_detected!($feature))&&+ };
    }
    let levels = [
        has!("cmpxchg16b" "popcnt" "sse3" "sse4.1" "sse4.2" "ssse3"),
        has!("avx" "avx2" "bmi1" "bmi2" "f16c" "fma" "lzcnt" "movbe"),
        has!("avx512f" "avx512bw" "avx512cd" "avx512dq" "avx512vl"),
    ];
    1 + levels.iter().take_while(|level| **level).count()
}

#[cfg(not(target_arch = "x86_64"))]
fn x86_level() -> usize {
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        let mut parts = text.split('/').map(str::to_owned);
        let os = parts.next().unwrap_or_default();
        let architecture = parts.next().unwrap_or_default();
        Platform { os, architecture, variant: parts.next().unwrap_or_default() }
    }

    fn entries(platforms: &[&str]) -> Vec<Descriptor> {
        let entry = |text: &&str| Descriptor { platform: Some(platform(text)), ..Descriptor::of(text, b"") };
        platforms.iter().map(entry).collect()
    }

    #[test]
    fn host_prefers_wasm_to_its_own_platform_and_selects_no_other() {
        let host = Platform::host().to_string();
        let all = entries(&["unknown/unknown", &host.replace("linux", "windows"), "linux/vax", &host, "wasi/wasm"]);
        let selected = |count: usize| for_host(&all[..count]).map(|entry| entry.media_type.as_str());

        assert_eq!([5, 4, 3].map(selected), [Some("wasi/wasm"), Some(host.as_str()), None]);
        assert_eq!(available(&all[..3]), format!("linux/vax, {}", all[1].media_type));
    }

    #[test]
    fn other_hosts_are_matched_by_their_normalized_architecture() {
        let all = entries(&["windows/amd64", "linux/amd64/v3", "linux/x86_64", "linux/arm64", "wasip1/wasm32"]);

        assert_eq!(baseline(&all, "amd64").unwrap().media_type, "linux/x86_64");
        assert_eq!(for_architecture(&all, "amd64").unwrap().media_type, "wasip1/wasm32");
        assert_eq!(for_architecture(&all[..4], "arm64").unwrap().media_type, "linux/arm64");
        assert!(all.iter().map(|entry| may_run_on(entry, &["amd64".to_owned()])).eq([false, true, true, false, true]));
    }

    #[test]
    fn host_runs_own_platform_and_no_other_os() {
        let own = Platform::host();
        let rank_own = own.rank().expect("the baseline variant always runs");
        for (architecture, variant) in &supported()[..rank_own] {
            assert!(*architecture == own.architecture && !variant.is_empty(), "only newer variants rank higher");
        }
        for foreign in ["windows/amd64", "windows/arm64", "darwin/arm64", "unknown/unknown", "linux/mips", "linux/"] {
            assert_eq!(platform(foreign).rank(), None, "{foreign}");
        }
        // Old configs may omit the OS, which means Linux.
        assert_eq!(Platform { os: String::new(), ..own }.rank(), Some(rank_own));
    }

    #[test]
    fn arm64_variants_follow_the_cpu_features() {
        let variants = |features: &str| {
            let targets = arm64_targets(&format!("processor\t: 0\nFeatures\t: fp asimd {features}\n"));
            let arm64 = targets.into_iter().filter(|(architecture, _)| *architecture == "arm64");
            arm64.map(|(_, variant)| variant).collect::<Vec<_>>()
        };
        let cortex_a76 = "crc32 atomics asimdrdm lrcpc dcpop asimddp";
        let armv8_5 = format!("{cortex_a76} jscvt fcma uscat ilrcpc flagm dcpodp flagm2 frint sb");

        assert_eq!(variants("crc32"), [""]);
        assert_eq!(variants(cortex_a76), ["v8.2", "v8.1", ""]);
        assert_eq!(variants(&armv8_5)[0], "v8.5");
        assert_eq!(variants(&format!("{armv8_5} sve2"))[..2], ["v9", "v8.5"]);
    }

    #[test]
    fn aliases_are_normalized() {
        for (written, read) in [
            ("linux/x86_64", "linux/amd64"),
            ("linux/amd64/v1", "linux/amd64"),
            ("linux/amd64/v3", "linux/amd64/v3"),
            ("linux/aarch64/v8", "linux/arm64"),
            ("linux/arm64/8.2", "linux/arm64/v8.2"),
            ("linux/arm64/v9.0", "linux/arm64/v9"),
            ("linux/arm", "linux/arm/v7"),
            ("/", "linux/unknown"),
        ] {
            assert_eq!(platform(written).to_string(), read);
        }
    }
}
