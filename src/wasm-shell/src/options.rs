//! Command-line parsing in the manner of GNU `getopt`.

use crate::tools::ToolError;

/// The options and operands of a tool.
#[derive(Debug, Default)]
pub(crate) struct Options<'a> {
    options: Vec<(char, &'a str)>,
    pub operands: Vec<&'a str>,
}

impl<'a> Options<'a> {
    /// In `spec`, a letter followed by `:` takes a value, and a leading `+` makes the first operand end the options.
    pub fn parse(args: &'a [String], spec: &str) -> Result<Self, ToolError> {
        let stops_at_operand = spec.starts_with('+');
        let mut parsed = Self::default();
        let mut args = args.iter().map(String::as_str);

        while let Some(arg) = args.next() {
            match arg.strip_prefix('-') {
                Some("-") => break,
                Some(long) if long.starts_with('-') => return Err(ToolError::unsupported_option(arg)),
                Some(letters) if !letters.is_empty() => parsed.push_letters(letters, spec, &mut args)?,
                _ => {
                    parsed.operands.push(arg);
                    if stops_at_operand {
                        break;
                    }
                }
            }
        }

        parsed.operands.extend(args);
        Ok(parsed)
    }

    pub fn has(&self, letter: char) -> bool {
        self.value(letter).is_some()
    }

    /// The value of the option's last occurrence.
    pub fn value(&self, letter: char) -> Option<&'a str> {
        self.values(letter).last()
    }

    pub fn values(&self, letter: char) -> impl Iterator<Item = &'a str> {
        self.options.iter().filter(move |(option, _)| *option == letter).map(|(_, value)| *value)
    }

    /// The operands, or `default` if there are none.
    pub fn operands_or(&self, default: &'a str) -> Vec<&'a str> {
        if self.operands.is_empty() { vec![default] } else { self.operands.clone() }
    }

    pub fn required_operands(&self) -> Result<&[&'a str], ToolError> {
        if self.operands.is_empty() { Err(ToolError::usage("missing operand")) } else { Ok(&self.operands) }
    }

    fn push_letters(
        &mut self,
        letters: &'a str,
        spec: &str,
        rest: &mut impl Iterator<Item = &'a str>,
    ) -> Result<(), ToolError> {
        for (index, letter) in letters.char_indices() {
            let position = spec.find(letter).filter(|_| letter.is_ascii_alphanumeric());
            let position = position.ok_or_else(|| ToolError::unsupported_option(format!("-{letter}")))?;
            if spec[position + 1..].starts_with(':') {
                let value = Some(&letters[index + 1..]).filter(|value| !value.is_empty()).or_else(|| rest.next());
                let value = value.ok_or_else(|| ToolError::usage(format!("option -{letter} requires an argument")))?;
                self.options.push((letter, value));
                break;
            }
            self.options.push((letter, ""));
        }
        Ok(())
    }
}
