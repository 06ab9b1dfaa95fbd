//! Matches OCI platforms against the host.
//!
//! As in containerd, a host also runs images for older variants of its architecture, and a 64-bit host runs the 32-bit
//! images of its family, in decreasing order of preference.

use std::sync::LazyLock;

use crate::manifest::{Descriptor, Platform};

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

/// Returns whether `platform` is a Wasm platform.
pub fn is_wasm(platform: &Platform) -> bool {
    platform.architecture == "wasm" || platform.os.starts_with("wasi")
}

/// Ranks a Linux platform for this host. Lower is better, and `None` means that the host cannot run it.
pub fn rank(platform: &Platform) -> Option<usize> {
    if !platform.os.is_empty() && platform.os != "linux" {
        return None;
    }
    let wanted = normalize(platform);
    supported().iter().position(|(architecture, variant)| (*architecture, *variant) == wanted)
}

/// Returns the host's platform, for error messages.
pub fn host() -> String {
    format!("linux/{}", supported()[0].0)
}

/// Formats a platform as `os/architecture[/variant]`.
pub fn display(platform: &Platform) -> String {
    let or = |text: &str, otherwise: &str| if text.is_empty() { otherwise.to_owned() } else { text.to_owned() };
    let (architecture, variant) = normalize(platform);
    let suffix = if variant.is_empty() { String::new() } else { format!("/{variant}") };
    format!("{}/{}{suffix}", or(&platform.os, "linux"), or(architecture, "unknown"))
}

/// Lists the platforms of an index's entries, for error messages.
pub fn available(entries: &[Descriptor]) -> String {
    let known = entries.iter().filter_map(|entry| entry.platform.as_ref()).filter(|platform| platform.os != "unknown");
    let mut all: Vec<String> = known.map(display).collect();
    all.sort();
    all.dedup();
    if all.is_empty() { "nothing".to_owned() } else { all.join(", ") }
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

    #[test]
    fn host_runs_own_platform_and_no_other_os() {
        let own = platform(&host());
        let rank_own = rank(&own).expect("the baseline variant always runs");
        for (architecture, variant) in &supported()[..rank_own] {
            assert!(*architecture == own.architecture && !variant.is_empty(), "only newer variants rank higher");
        }
        for foreign in ["windows/amd64", "windows/arm64", "darwin/arm64", "unknown/unknown", "linux/mips", "linux/"] {
            assert_eq!(rank(&platform(foreign)), None, "{foreign}");
        }
        // Old configs may omit the OS, which means Linux.
        assert_eq!(rank(&Platform { os: String::new(), ..own }), Some(rank_own));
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
            assert_eq!(display(&platform(written)), read);
        }
    }
}
