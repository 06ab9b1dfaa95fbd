//! CEL expressions over one variable.

use cel::{Environment, PER_CALL_LIMIT, Program, Type, Value};

use crate::config::FieldError;

pub struct Expression {
    source: String,
    variable: &'static str,
    program: Program,
}

impl Expression {
    /// Compiles the value of `field`, which may refer to `variable`.
    pub fn compile(field: &str, source: &str, (variable, ty): (&'static str, Type)) -> Result<Self, FieldError> {
        let program = Program::compile(source.trim(), &Environment::new([(variable, ty)]))
            .map_err(|error| FieldError::new(field, format_args!("compilation failed: {error}")))?;
        Ok(Self { source: source.trim().to_owned(), variable, program })
    }

    /// Compiles the field `expression`, which must be a condition.
    pub fn compile_condition(source: &str, variable: (&'static str, Type)) -> Result<Self, FieldError> {
        let expression = Self::compile("expression", source, variable)?;
        match expression.program.result_type() {
            Type::Bool | Type::Dyn => Ok(expression),
            other => Err(FieldError::new("expression", format_args!("must evaluate to bool but got {other}"))),
        }
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    pub fn evaluate(&self, value: &Value) -> Result<Value, String> {
        let (result, _cost) = self.program.run(&[(self.variable, value.clone())], PER_CALL_LIMIT);
        result.map_err(|error| format!("expression '{}' resulted in error: {error}", self.source))
    }

    pub fn holds(&self, value: &Value) -> Result<bool, String> {
        match self.evaluate(value)? {
            Value::Bool(holds) => Ok(holds),
            _ => Err(format!("expression '{}' must evaluate to bool", self.source)),
        }
    }
}
