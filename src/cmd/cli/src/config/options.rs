//! Looks up the options of each role in the clap definitions.

use std::{any::TypeId, collections::BTreeSet};

use clap::{Arg, ArgAction, Command, CommandFactory};
use daemon::Role;

use crate::Arguments;

/// The value type of an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValueKind {
    /// Whether the option may be repeated.
    pub list: bool,
    scalar: Scalar,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scalar {
    Bool,
    Number,
    String,
}

impl ValueKind {
    /// Derives the type from a clap argument.
    pub fn of(argument: &Arg) -> Self {
        let parsed = argument.get_value_parser().type_id();
        let is = |types: &[TypeId]| types.iter().any(|known| parsed == *known);
        let scalar = match argument.get_action() {
            ArgAction::SetTrue | ArgAction::SetFalse => Scalar::Bool,
            _ if is(&[TypeId::of::<bool>()]) => Scalar::Bool,
            _ if is(&[TypeId::of::<u16>(), TypeId::of::<u32>(), TypeId::of::<u64>(), TypeId::of::<usize>()]) => {
                Scalar::Number
            }
            _ => Scalar::String,
        };
        Self { list: matches!(argument.get_action(), ArgAction::Append), scalar }
    }

    /// Whether the value is a boolean.
    pub fn is_bool(self) -> bool {
        self.scalar == Scalar::Bool
    }

    /// Whether the value is an unsigned integer.
    pub fn is_number(self) -> bool {
        self.scalar == Scalar::Number
    }

    /// Describes the type for error messages and documentation.
    pub fn description(self) -> &'static str {
        match (self.scalar, self.list) {
            (Scalar::Bool, _) => "a boolean",
            (Scalar::Number, false) => "a number",
            (Scalar::Number, true) => "a number or a list of numbers",
            (Scalar::String, false) => "a string",
            (Scalar::String, true) => "a string or a list of strings",
        }
    }
}

/// The options of every [`Role`].
pub struct OptionCatalog {
    roles: Vec<(Role, Command)>,
}

impl OptionCatalog {
    /// Builds the catalog from the clap definitions.
    pub fn new() -> Self {
        let mut root = Arguments::command().disable_help_subcommand(true);
        // Propagate global arguments to the subcommands.
        root.build();
        let command_of = |role: Role| root.find_subcommand(role.name()).expect("every role is a subcommand").clone();
        Self { roles: Role::ALL.into_iter().map(|role| (role, command_of(role))).collect() }
    }

    /// The options of a role, in declaration order.
    pub fn options(&self, role: Role) -> impl Iterator<Item = &Arg> {
        let command = self.roles.iter().find(|(candidate, _)| *candidate == role).map(|(_, command)| command);
        command.into_iter().flat_map(Command::get_arguments).filter(|argument| is_option(argument))
    }

    /// Finds the option `key` of `role`, or of any role if that is `None`.
    pub fn option(&self, role: Option<Role>, key: &str) -> Option<&Arg> {
        let roles = Role::ALL.into_iter().filter(|candidate| role.is_none_or(|role| role == *candidate));
        roles.flat_map(|role| self.options(role)).find(|argument| argument.get_long() == Some(key))
    }

    /// Whether `role` has the option `key`.
    pub fn has(&self, role: Role, key: &str) -> bool {
        self.option(Some(role), key).is_some()
    }

    /// The type of the option that [`Self::option`] finds.
    pub fn kind(&self, role: Option<Role>, key: &str) -> Option<ValueKind> {
        self.option(role, key).map(ValueKind::of)
    }

    /// The sorted option names of `role`, or of all roles if that is `None`.
    pub fn keys(&self, role: Option<Role>) -> Vec<&str> {
        let roles = Role::ALL.into_iter().filter(|candidate| role.is_none_or(|role| role == *candidate));
        let names: BTreeSet<&str> = roles.flat_map(|role| self.options(role)).filter_map(Arg::get_long).collect();
        names.into_iter().collect()
    }
}

/// Excludes `--help`, `--version` and `--config`, which cannot be set in the file.
fn is_option(argument: &Arg) -> bool {
    argument.get_long().is_some_and(|name| !["help", "version", "config"].contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_variable_and_key_share_one_name() {
        let catalog = OptionCatalog::new();
        for role in Role::ALL {
            for argument in catalog.options(role) {
                let name = argument.get_long().expect("options have a long name");
                assert_eq!(Role::from_name(name), None, "{name} collides with a section name");
                let variable = argument.get_env().map(|name| name.to_string_lossy().into_owned());
                let expected = format!("CORACLE_{}", name.to_ascii_uppercase().replace('-', "_"));
                assert_eq!(variable.as_deref(), Some(expected.as_str()), "variable of {name} in {role:?}");

                let list = ValueKind::of(argument).list;
                assert_eq!(
                    list,
                    argument.get_value_delimiter() == Some(','),
                    "list options must be comma-separated: {name}"
                );

                for secret in ["token", "password", "secret", "key"] {
                    assert!(!name.ends_with(secret), "{name} would expose a secret; take a file instead");
                }
            }
        }
    }

    #[test]
    fn shared_options_have_same_type_in_every_role() {
        let catalog = OptionCatalog::new();
        for key in catalog.keys(None) {
            let kinds: Vec<ValueKind> =
                Role::ALL.into_iter().filter_map(|role| catalog.kind(Some(role), key)).collect();
            assert!(kinds.iter().all(|kind| *kind == kinds[0]), "{key}: {kinds:?}");
        }
    }
}
