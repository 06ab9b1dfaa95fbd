//! Parameter expansion and command substitution.

use super::{
    Scope, Shell, Unwind,
    ast::{List, Modifier, ModifierOperator, Part, PartKind, Word, assigned_name},
    fields::{EXPANSION_BYTES_MAX, Fields},
};
use crate::{fs::describe, stdio::pipe};

/// Where a word appears, which decides what is split into fields.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Argument,
    /// In an argument's `${name:-word}`, where literal text is split too.
    Modifier,
    /// In an assignment or redirection, where nothing is split or globbed.
    Value,
}

impl Shell {
    /// Expands the words of a command or `for` loop.
    pub(super) async fn expand_args(&mut self, words: &[Word], scope: &Scope) -> Result<Vec<String>, Unwind> {
        let is_export = words.first().and_then(leading_text) == Some("export");
        let mut fields = Fields::default();
        for word in words {
            let is_assignment = is_export && leading_text(word).and_then(assigned_name).is_some();
            let position = if is_assignment { Position::Value } else { Position::Argument };
            self.expand_word(word, position, &mut fields, scope).await?;
            fields.end_field();
        }
        fields.into_args(&self.fs).await
    }

    pub(super) async fn expand_value(&mut self, word: &Word, scope: &Scope) -> Result<String, Unwind> {
        let mut fields = Fields::default();
        self.expand_word(word, Position::Value, &mut fields, scope).await?;
        Ok(fields.into_string())
    }

    async fn expand_word(
        &mut self,
        word: &Word,
        position: Position,
        fields: &mut Fields,
        scope: &Scope,
    ) -> Result<(), Unwind> {
        for Part { kind, quoted } in word {
            let quoted = *quoted || position == Position::Value;
            match kind {
                PartKind::Text(text) if position == Position::Modifier => fields.push_expansion(text, quoted)?,
                PartKind::Text(text) => fields.push(text, quoted)?,
                PartKind::Substitution(list) => fields.push_expansion(&self.substitute(list, scope).await?, quoted)?,
                PartKind::Parameter { name, modifier: None } if name == "@" && position != Position::Value => {
                    for (index, arg) in self.args.iter().skip(1).enumerate() {
                        if index > 0 {
                            fields.end_field();
                        }
                        fields.push_expansion(arg, quoted)?;
                    }
                }
                PartKind::Parameter { name, modifier: None } => match self.parameter(name) {
                    None if self.nounset => return Err(Unwind::Error(format!("{name}: parameter not set"))),
                    value => fields.push_expansion(&value.unwrap_or_default(), quoted)?,
                },
                PartKind::Parameter { name, modifier: Some(modifier) } => {
                    let position = if quoted { Position::Value } else { Position::Modifier };
                    Box::pin(self.expand_modified(name, modifier, position, fields, scope)).await?;
                }
            }
        }
        Ok(())
    }

    async fn expand_modified(
        &mut self,
        name: &str,
        modifier: &Modifier,
        position: Position,
        fields: &mut Fields,
        scope: &Scope,
    ) -> Result<(), Unwind> {
        let quoted = position == Position::Value;
        // Within quotes, even an empty result is a field.
        fields.push_expansion("", quoted)?;

        let value = self.parameter(name).filter(|value| !(modifier.empty_is_unset && value.is_empty()));
        match (modifier.operator, value) {
            (ModifierOperator::Default, None) | (ModifierOperator::Alternative, Some(_)) => {
                self.expand_word(&modifier.word, position, fields, scope).await
            }
            (ModifierOperator::Required, None) => {
                let message = self.expand_value(&modifier.word, scope).await?;
                let message = if message.is_empty() { "parameter not set or null" } else { &message };
                Err(Unwind::Error(format!("{name}: {message}")))
            }
            (_, value) => fields.push_expansion(&value.unwrap_or_default(), quoted),
        }
    }

    fn parameter(&self, name: &str) -> Option<String> {
        match (name, name.parse::<usize>()) {
            (_, Ok(index)) => self.args.get(index).cloned(),
            ("?", _) => Some(self.status.to_string()),
            ("#", _) => Some((self.args.len() - 1).to_string()),
            ("@" | "*", _) => Some(self.args[1..].join(" ")),
            _ => self.variables.get(name).map(str::to_owned),
        }
    }

    async fn substitute(&mut self, list: &List, scope: &Scope) -> Result<String, Unwind> {
        let (reader, writer) = pipe();
        let mut scope = scope.clone();
        scope.stdio.stdout = writer;

        let run = self.in_subshell(scope, async |shell, scope| shell.run_list(list, scope).await);
        let read = async {
            let output = reader.read_all(EXPANSION_BYTES_MAX).await;
            output.map_err(|error| Unwind::Error(format!("command substitution: {}", describe(&error))))
        };
        let (status, output) = futures::future::try_join(run, read).await?;

        self.substitution_status = status;
        Ok(String::from_utf8_lossy(&output).trim_end_matches('\n').replace('\0', ""))
    }
}

fn leading_text(word: &Word) -> Option<&str> {
    match word.first()? {
        Part { kind: PartKind::Text(text), quoted: false } => Some(text),
        _ => None,
    }
}
