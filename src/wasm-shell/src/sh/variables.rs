//! Shell variables.

use std::{collections::BTreeMap, path::Path};

use super::Unwind;

/// How far the variables may grow beyond the inherited environment.
const GROWTH_BYTES_MAX: usize = 1 << 20;
/// The memory that a variable takes in addition to its name and value.
const VARIABLE_OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Clone)]
pub(super) struct Variables {
    by_name: BTreeMap<String, Variable>,
    free_bytes: usize,
}

#[derive(Debug, Clone, Default)]
struct Variable {
    /// `None` if the name is exported but has no value yet.
    value: Option<String>,
    exported: bool,
}

impl Variables {
    pub fn new(env: &[(String, String)], working_dir: &Path) -> Self {
        let pwd = ("PWD".to_owned(), working_dir.to_string_lossy().into_owned());
        let exported = |(name, value)| (name, Variable { value: Some(value), exported: true });
        Self { by_name: env.iter().cloned().chain([pwd]).map(exported).collect(), free_bytes: GROWTH_BYTES_MAX }
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.by_name.get(name)?.value.as_deref()
    }

    pub fn set(&mut self, name: &str, value: String) -> Result<(), Unwind> {
        if name == "IFS" {
            return Err(Unwind::Error("changing IFS is not supported".to_owned()));
        }
        self.update(name, |variable| variable.value = Some(value))
    }

    pub fn export(&mut self, name: &str) -> Result<(), Unwind> {
        self.update(name, |variable| variable.exported = true)
    }

    pub fn unset(&mut self, name: &str) {
        self.free_bytes += self.by_name.remove(name).map_or(0, |variable| variable.size(name));
    }

    /// The environment of a command.
    pub fn exported(&self) -> Vec<(String, String)> {
        let exported = self.by_name.iter().filter(|(_, variable)| variable.exported);
        exported.filter_map(|(name, variable)| Some((name.clone(), variable.value.clone()?))).collect()
    }

    fn update(&mut self, name: &str, change: impl FnOnce(&mut Variable)) -> Result<(), Unwind> {
        let old = self.by_name.get(name);
        let available = self.free_bytes + old.map_or(0, |variable| variable.size(name));
        let mut variable = old.cloned().unwrap_or_default();
        change(&mut variable);

        let too_large = || Unwind::Error(format!("variables are larger than {GROWTH_BYTES_MAX} bytes"));
        self.free_bytes = available.checked_sub(variable.size(name)).ok_or_else(too_large)?;
        self.by_name.insert(name.to_owned(), variable);
        Ok(())
    }
}

impl Variable {
    fn size(&self, name: &str) -> usize {
        VARIABLE_OVERHEAD_BYTES + name.len() + self.value.as_ref().map_or(0, String::len)
    }
}
