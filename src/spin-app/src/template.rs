//! `{{ name }}` templates over application variables.

/// A string in which `{{ name }}` stands for the value of a variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    parts: Vec<Part>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Literal(String),
    Variable(String),
}

/// A failure to parse or resolve a [`Template`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The template has `{{` without `}}`.
    #[error("template {0:?} has an unmatched '{{{{'")]
    Unmatched(String),
    /// The lookup returned no value for this variable.
    #[error("variable {0:?} has no value")]
    Undefined(String),
}

impl Template {
    /// Parses a template. There is no escape for `{{`.
    ///
    /// # Errors
    /// Fails if a `{{` is not closed.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((literal, expression)) = rest.split_once("{{") {
            let (name, after) = expression.split_once("}}").ok_or_else(|| TemplateError::Unmatched(text.to_owned()))?;
            parts.extend([Part::Literal(literal.to_owned()), Part::Variable(name.trim().to_owned())]);
            rest = after;
        }

        parts.push(Part::Literal(rest.to_owned()));
        Ok(Self { parts })
    }

    /// Returns the names of the variables that the template uses.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            Part::Variable(name) => Some(name.as_str()),
            Part::Literal(_) => None,
        })
    }

    /// Substitutes the variables. Their values are not expanded again.
    ///
    /// # Errors
    /// Fails if `lookup` returns `None`.
    pub fn resolve(&self, mut lookup: impl FnMut(&str) -> Option<String>) -> Result<String, TemplateError> {
        let mut text = String::new();
        for part in &self.parts {
            match part {
                Part::Literal(literal) => text += literal,
                Part::Variable(name) => text += &lookup(name).ok_or_else(|| TemplateError::Undefined(name.clone()))?,
            }
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(text: &str) -> Result<String, TemplateError> {
        Template::parse(text)?.resolve(|name| (name == "a").then(|| "{{ b }}".to_owned()))
    }

    #[test]
    fn values_are_substituted_once() {
        assert_eq!(resolve("x{{a}}}}{{  a }}{"), Ok("x{{ b }}}}{{ b }}{".to_owned()));
        assert_eq!(resolve(""), Ok(String::new()));
    }

    #[test]
    fn unmatched_braces_and_undefined_variables_are_errors() {
        assert_eq!(resolve("{{ a }"), Err(TemplateError::Unmatched("{{ a }".to_owned())));
        assert_eq!(resolve("{{ b }}"), Err(TemplateError::Undefined("b".to_owned())));
    }
}
