//! The Kubernetes dialect of the Common Expression Language (CEL).
//!
//! ```text
//! source ─► lexer ─► parser, macros ─► checker ─► Program ─► eval
//!                                         └─► cost: worst-case estimate
//! ```
//!
//! [`Program::compile`] parses an expression and type-checks it against an [`Environment`]. Errors match
//! kube-apiserver's, including their positions. Evaluation is metered and stops at a cost limit. The crate does no I/O;
//! authorization checks go through [`Authorizer`].
//!
//! Existing Rust CEL crates do not keep source positions, check types statically or meter evaluation. Kubernetes' error
//! messages need the first two and a server needs the third, so this crate implements the language itself.

#![forbid(unsafe_code)]

mod ast;
mod checker;
mod cost;
pub mod device;
mod env;
mod equality;
mod error;
mod eval;
mod functions;
mod lexer;
mod library;
mod limits;
mod macros;
mod nodes;
mod parser;
mod schema;
mod timestamp;
mod types;
mod unify;
mod value;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::{
    ast::{Expr, Kind, TypeInfo},
    error::Issue,
};
pub use crate::{
    env::{Environment, Extension},
    error::{CompileError, EvalError},
    eval::Activation,
    library::authorizer::{AuthorizationAttributes, Authorizer, Decision},
    parser::is_identifier,
    schema::{Decl, escape},
    timestamp::Timestamp,
    types::{Struct, Type},
    value::{Key, ListKind, Opaque, Value},
};

/// Runtime cost limit for one evaluation of an expression.
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// Runtime cost budget for all expressions evaluated for one object.
pub const PER_OBJECT_LIMIT: u64 = 10_000_000;

/// A parsed and type-checked expression.
#[derive(Debug, Clone)]
pub struct Program {
    expr: Expr,
    type_info: TypeInfo,
}

impl Program {
    /// Parses and type-checks an expression.
    ///
    /// # Errors
    /// Returns the syntax errors, type errors or invalid literals that it finds.
    pub fn compile(text: &str, env: &Environment) -> Result<Self, CompileError> {
        let to_error = |issues: Vec<Issue>| CompileError::new(text, &issues);
        let (mut expr, nodes) = parser::parse(text, env.macros()).map_err(to_error)?;
        let type_info = checker::check(&mut expr, nodes, env).map_err(to_error)?;
        let mut issues = Vec::new();
        check_literals(&expr, &mut issues);
        if issues.is_empty() { Ok(Self { expr, type_info }) } else { Err(to_error(issues)) }
    }

    /// Returns the static type of the result.
    pub fn result_type(&self) -> &Type {
        self.type_info.type_of(&self.expr)
    }

    /// Evaluates the expression, and returns the result and its cost. Stops with [`EvalError::CostExceeded`] above
    /// `limit`.
    pub fn run(&self, activation: &dyn Activation, limit: u64) -> (Result<Value, EvalError>, u64) {
        eval::evaluate(&self.expr, activation, limit)
    }

    /// Estimates the cost of a validation rule. `root` is the schema of `self` and `oldSelf`.
    pub fn cost(&self, root: &Decl) -> u64 {
        cost::estimate(&self.expr, &self.type_info, root).max
    }

    /// Whether the expression uses the variable `name`.
    pub fn refers_to(&self, name: &str) -> bool {
        let mut identifiers = BTreeSet::new();
        collect_identifiers(&self.expr, &mut identifiers);
        identifiers.contains(name)
    }
}

fn collect_identifiers<'e>(expr: &'e Expr, identifiers: &mut BTreeSet<&'e str>) {
    if let Kind::Ident(name) = &expr.kind {
        identifiers.insert(name);
    }
    visit_children(expr, &mut |child| collect_identifiers(child, identifiers));
}

/// Calls `visit` on each direct child of a node.
fn visit_children<'e>(expr: &'e Expr, visit: &mut dyn FnMut(&'e Expr)) {
    match &expr.kind {
        Kind::Literal(_) | Kind::Ident(_) => {}
        Kind::Select { operand, .. } => visit(operand),
        Kind::Call(call) => call.target.iter().map(|target| &**target).chain(&call.args).for_each(visit),
        Kind::List(elements) => elements.iter().for_each(|(element, _)| visit(element)),
        Kind::Map(entries) => entries.iter().for_each(|entry| {
            visit(&entry.key);
            visit(&entry.value);
        }),
        Kind::Struct { fields, .. } => fields.iter().for_each(|field| visit(&field.value)),
        Kind::Comprehension(comprehension) => {
            [
                &comprehension.range,
                &comprehension.init,
                &comprehension.condition,
                &comprehension.step,
                &comprehension.result,
            ]
            .into_iter()
            .for_each(visit);
        }
    }
}

/// Rejects string literals that are invalid as the duration, timestamp or regex that they are used as.
fn check_literals(expr: &Expr, issues: &mut Vec<Issue>) {
    if let Kind::Call(call) = &expr.kind
        && let (name @ ("duration" | "timestamp" | "matches"), Some(arg)) = (&*call.function, call.args.last())
        && let Kind::Literal(text @ Value::String(_)) = &arg.kind
    {
        let is_invalid = match name {
            "matches" => call.regex.is_none(),
            _ => call.run.is_some_and(|function| (function.run)(std::slice::from_ref(text)).is_err()),
        };
        if is_invalid {
            issues.push(Issue::new(arg.offset as usize, format!("invalid {name} argument")));
        }
    }

    visit_children(expr, &mut |child| check_literals(child, issues));
}
