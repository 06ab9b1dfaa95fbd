//! Spin's variables. An application's variables come from the [`Providers`], the [`Sources`] or their defaults, and a
//! component's are templates over those.

use std::collections::BTreeMap;

use spin_app::Template;

use super::{Error, VALUE_BYTES_MAX, providers::Providers, sources::Sources};
use crate::{ConfigError, SpinContext};

/// The variables of one component of a Spin application.
pub(super) struct Variables {
    /// The application's variables and their defaults.
    defaults: BTreeMap<String, Option<String>>,
    pub(super) templates: BTreeMap<String, Template>,
    pub(super) providers: Providers,
}

impl Variables {
    /// Checks the templates, and that every required variable has a value.
    pub(super) fn new(spin: &SpinContext, providers: Providers, sources: &Sources) -> Result<Self, ConfigError> {
        let mut variables = Self { defaults: spin.app_variables.clone(), templates: BTreeMap::new(), providers };
        for (name, template) in &spin.variables {
            let template = variables
                .parse(template)
                .map_err(|error| ConfigError::Variable { name: name.clone(), source: error.into() })?;
            variables.templates.insert(name.clone(), template);
        }

        // A container must start while a server is unreachable. The guest gets the error when it reads the variable.
        if variables.providers.has_server() {
            return Ok(variables);
        }
        for (name, _) in variables.defaults.iter().filter(|(_, default)| default.is_none()) {
            variables
                .application_variable(name, sources)
                .map_err(|error| ConfigError::RequiredVariable(error.into()))?;
        }
        Ok(variables)
    }

    /// Declares the variables of `template` as required, for a component without a manifest.
    pub(super) fn of_template(template: &Template) -> Self {
        Self {
            defaults: template.variables().map(|name| (name.to_owned(), None)).collect(),
            templates: BTreeMap::new(),
            providers: Providers::default(),
        }
    }

    pub(super) fn parse(&self, template: &str) -> Result<Template, Error> {
        let template = Template::parse(template)?;
        if let Some(name) = template.variables().find(|&name| !self.defaults.contains_key(name)) {
            return Err(Error::Undeclared(name.to_owned()));
        }
        Ok(template)
    }

    pub(super) fn resolve(&self, template: &Template, sources: &Sources) -> Result<String, Error> {
        let mut values = BTreeMap::new();
        let mut bytes = 0;
        for name in template.variables() {
            if !values.contains_key(name) {
                values.insert(name, self.application_variable(name, sources)?);
            }
            bytes += values[name].len();
            if bytes > VALUE_BYTES_MAX {
                return Err(Error::TemplateTooLarge);
            }
        }
        Ok(template.resolve(|name| values.get(name).cloned())?)
    }

    fn application_variable(&self, name: &str, sources: &Sources) -> Result<String, Error> {
        if let Some(value) = self.providers.get(name)? {
            return Ok(value);
        }

        let value = lookup(name, sources)?.or_else(|| self.defaults.get(name).cloned().flatten());
        value.ok_or_else(|| Error::Required(name.to_owned()))
    }
}

/// Finds the variable `api_key` in the file `api_key`, in `SPIN_VARIABLE_API_KEY`, in `API_KEY` or in the secret
/// `api_key`, in this order.
///
/// Service links do not count, or a Service named `redis` would replace the default of `redis_port`.
pub(super) fn lookup(name: &str, sources: &Sources) -> Result<Option<String>, Error> {
    let env_name = name.to_ascii_uppercase();
    Ok(sources
        .file(name)?
        .or_else(|| sources.env(&format!("SPIN_VARIABLE_{env_name}")))
        .or_else(|| sources.declared_env(&env_name))
        .or_else(|| sources.secret(name)))
}

/// Accepts words of lower-case letters and digits, joined by single underscores and starting with a letter.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    let is_valid = name.starts_with(|first: char| first.is_ascii_lowercase()) && name.split('_').all(is_word);
    if is_valid { Ok(()) } else { Err(Error::InvalidName(name.to_owned())) }
}
