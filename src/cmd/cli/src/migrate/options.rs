//! Translates k3s's options into a configuration file. Findings never quote a value without an equivalent, which may be a secret.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use apimachinery::cidr::{self, IpNet};
use clap::{FromArgMatches, error::ErrorKind};
use cli_base::CliError;
use daemon::{ControllerOptions, Role};
use serde_json::Value;

use super::{
    k3s_config::{K3sConfig, K3sOption},
    report::{Findings, Severity, Subject},
};
use crate::{
    HostError,
    config::{
        self, OptionCatalog, Rejection,
        k3s::{self, Equivalent},
    },
};

/// k3s's defaults, which fixed IPs and allow-lists depend on.
const DEFAULTS: [(&str, &str); 2] = [("cluster-cidr", "10.42.0.0/16"), ("service-cidr", "10.43.0.0/16")];
const API_PORT: u16 = 6443;

/// The keys and values of Coracle's configuration file.
pub struct Configuration {
    catalog: OptionCatalog,
    values: BTreeMap<String, Value>,
}

impl Configuration {
    pub fn translate(k3s: &K3sConfig, findings: &mut Findings) -> Self {
        let mut configuration = Self { catalog: OptionCatalog::new(), values: BTreeMap::new() };
        for (key, value) in DEFAULTS {
            configuration.set(key, &[value]);
        }

        for (key, option) in &k3s.options {
            // A switch that is off needs no equivalent.
            let is_copied = matches!(k3s::option(key), Some(Equivalent::Same | Equivalent::Renamed(_)));
            if k3s.value(key).is_some() && (is_copied || k3s.switch(key) != Some(false)) {
                configuration.add_option(k3s, key, option, findings);
            }
        }
        configuration
    }

    fn add_option(&mut self, k3s: &K3sConfig, key: &str, option: &K3sOption, findings: &mut Findings) {
        let file = option.file.display().to_string();
        let subject =
            |name: String| Subject { kind: "Option".to_owned(), name, file: file.clone(), ..Subject::default() };
        let values: Vec<&str> = option.values.iter().map(String::as_str).collect();

        match k3s::option(key) {
            Some(Equivalent::Arguments) => {
                for argument in values {
                    let argument = argument.trim_start_matches('-');
                    let (flag, value) = argument.split_once(['=', ' ']).unwrap_or((argument, "true"));
                    self.apply(k3s::argument(flag), flag, &[value], &subject(format!("{key} {flag}")), findings);
                }
            }
            Some(Equivalent::Converted(_)) if key == "disable" => {
                for component in k3s.disabled() {
                    self.disable(component, &subject(format!("disable {component}")), findings);
                }
            }
            equivalent => match convert(k3s, key) {
                Some((target, value)) => {
                    self.add_checked(target, &[value.as_str()], &subject(key.to_owned()), findings)
                }
                None => self.apply(equivalent, key, &values, &subject(key.to_owned()), findings),
            },
        }
    }

    fn apply(
        &mut self,
        equivalent: Option<Equivalent>,
        name: &str,
        values: &[&str],
        subject: &Subject,
        findings: &mut Findings,
    ) {
        match equivalent {
            Some(Equivalent::Same) => self.add_checked(name, values, subject, findings),
            Some(Equivalent::Renamed(key)) => self.add_checked(key, values, subject, findings),
            Some(Equivalent::Unneeded(reason)) => {
                findings.add(Severity::Note, subject, "Unneeded", format!("not needed, because {reason}"), "");
            }
            Some(Equivalent::Converted(advice) | Equivalent::Missing(advice)) => {
                findings.add(Severity::Warning, subject, "NoEquivalent", "not translated", advice);
            }
            Some(Equivalent::Arguments) | None => {
                let message = "not translated, because Coracle has no such setting";
                findings.add(Severity::Warning, subject, "NoEquivalent", message, "");
            }
        }
    }

    fn disable(&mut self, component: &str, subject: &Subject, findings: &mut Findings) {
        match component {
            "servicelb" => self.set("load-balancer", &["false"]),
            "local-storage" => self.set("local-volumes", &["false"]),
            "traefik" => {
                let fix = "if you install another ingress controller, set `ingress-controller: false`";
                findings.add(Severity::Note, subject, "Unneeded", "Coracle does not install Traefik", fix);
            }
            _ => {
                let message = "not translated, because it is built in and has no switch";
                findings.add(
                    Severity::Warning,
                    subject,
                    "NoEquivalent",
                    message,
                    "check whether you still need your own",
                );
            }
        }
    }

    /// Sets an option if the configuration loader accepts its value.
    fn add_checked(&mut self, key: &str, values: &[&str], subject: &Subject, findings: &mut Findings) {
        // A URL with credentials must not be printed.
        let has_credentials = key == "join" && values.iter().any(|value| value.contains('@'));
        let alone = serde_json::json!({key: self.typed(key, values)});
        let cause = match config::parse_text(&alone.to_string(), Role::Up) {
            _ if has_credentials => "the URL contains credentials".to_owned(),
            // The options that it requires may follow.
            Err(Rejection::Flags(error)) if error.kind() == ErrorKind::MissingRequiredArgument => {
                return self.set(key, values);
            }
            Err(rejection) => rejection.to_string(),
            Ok(_) => return self.set(key, values),
        };
        let fix = format!("set `{key}` by hand");
        findings.add(Severity::Warning, subject, "InvalidValue", format!("not translated: {cause}"), &fix);
    }

    /// Appends to a list, and replaces any other value.
    pub fn set(&mut self, key: &str, values: &[&str]) {
        let value = self.typed(key, values);
        match (self.values.get_mut(key), value) {
            (Some(Value::Array(current)), Value::Array(added)) => current.extend(added),
            (_, value) => {
                self.values.insert(key.to_owned(), value);
            }
        }
    }

    /// Converts values to the option's type. Those that do not fit remain strings, which the loader rejects.
    fn typed(&self, key: &str, values: &[&str]) -> Value {
        let joined = values.join(",");
        let converted = match self.catalog.kind(None, key) {
            Some(kind) if kind.list => Some(joined.split(',').map(str::trim).collect()),
            Some(kind) if kind.is_bool() => joined.parse::<bool>().ok().map(Value::from),
            Some(kind) if kind.is_number() => joined.parse::<u64>().ok().map(Value::from),
            _ => None,
        };
        converted.unwrap_or(Value::String(joined))
    }

    pub fn get(&self, key: &str) -> &Value {
        self.values.get(key).unwrap_or(&Value::Null)
    }

    /// Returns the value of a string option, or else its default.
    pub fn string(&self, key: &str) -> &str {
        let default = || self.catalog.option(None, key)?.get_default_values().first()?.to_str();
        self.get(key).as_str().or_else(default).unwrap_or_default()
    }

    /// Returns the CIDRs of `cluster-cidr` or `service-cidr`.
    pub fn cidrs(&self, key: &str) -> Vec<IpNet> {
        self.string(key).split(',').filter_map(|text| cidr::parse(text.trim())).collect()
    }

    /// Returns the settings with which a server would start the ingress controller.
    pub fn ingress_settings(&self) -> Result<ingress_controller::Settings, CliError> {
        let aliases: BTreeMap<_, _> = self.values.iter().filter(|(key, _)| key.ends_with("-class-aliases")).collect();
        let matches = config::parse_text(&serde_json::json!(aliases).to_string(), Role::Up);
        let options =
            matches.and_then(|matches| ControllerOptions::from_arg_matches(&matches).map_err(Rejection::Flags));
        options.map_err(|rejection| CliError::Usage(rejection.to_string()))?.settings()
    }

    /// Returns the file, and reports options that contradict or require others.
    pub fn finish(&self, findings: &mut Findings) -> Result<String, HostError> {
        let text = yaml::to_string(&self.values);
        let text = text.map_err(|source| HostError::SerializeOption { key: "the options".to_owned(), source })?;
        if let Err(rejection) = config::parse_text(&text, Role::Up) {
            let subject =
                Subject { kind: "File".to_owned(), name: daemon::DEFAULT_FILE.to_owned(), ..Subject::default() };
            findings.add(Severity::Error, &subject, "InvalidValue", rejection.to_string(), "complete it by hand");
        }
        Ok(text)
    }
}

/// Returns the key and value for an [`Equivalent::Converted`] option, if its value has a counterpart.
fn convert(k3s: &K3sConfig, key: &str) -> Option<(&'static str, String)> {
    let value = k3s.value(key)?;
    let (target, converted) = match key {
        "debug" => ("log", "debug".to_owned()),
        "flannel-backend" => match value {
            "vxlan" => ("network-backend", "vxlan".to_owned()),
            "host-gw" => ("network-backend", "auto".to_owned()),
            "wireguard-native" | "wireguard" | "ipsec" => ("network-backend", "tls".to_owned()),
            "none" => ("network-plugin-dir", "/opt/cni/bin".to_owned()),
            _ => return None,
        },
        "bind-address" | "https-listen-port" => {
            let ip = k3s.value("bind-address").map_or(Ok(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), str::parse).ok()?;
            let port = k3s.value("https-listen-port").map_or(Ok(API_PORT), str::parse).ok()?;
            ("listen", SocketAddr::new(ip, port).to_string())
        }
        "etcd-disable-snapshots" | "etcd-snapshot-schedule-cron" => {
            let is_disabled = k3s.switch("etcd-disable-snapshots") == Some(true);
            ("snapshot-interval", if is_disabled { "0".to_owned() } else { cron_interval(value)? })
        }
        "etcd-s3" | "etcd-s3-bucket" | "etcd-s3-folder" if k3s.switch("etcd-s3") == Some(true) => {
            let folder = k3s.value("etcd-s3-folder").unwrap_or_default();
            ("snapshot-s3-url", format!("s3://{}/{}", k3s.value("etcd-s3-bucket")?, folder.trim_matches('/')))
        }
        _ => return None,
    };
    Some((target, converted))
}

/// Returns the time between the runs of a regular schedule.
fn cron_interval(schedule: &str) -> Option<String> {
    let is_fixed = |field: &str| field.parse::<u8>().is_ok();
    let step = |field: &str| if field == "*" { Some(1) } else { field.strip_prefix("*/")?.parse::<u8>().ok() };
    let fields: Vec<&str> = schedule.split_whitespace().collect();

    match fields[..] {
        [minute, hour, "*", "*", day] if is_fixed(minute) && is_fixed(hour) && is_fixed(day) => Some("7d".to_owned()),
        [minute, hour, "*", "*", "*"] if is_fixed(minute) && is_fixed(hour) => Some("24h".to_owned()),
        [minute, hour, "*", "*", "*"] if is_fixed(minute) => Some(format!("{}h", step(hour)?)),
        [minute, "*", "*", "*", "*"] => Some(format!("{}m", step(minute)?)),
        _ => None,
    }
}
