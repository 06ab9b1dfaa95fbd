//! The abstract syntax tree. Each node has an ID, which indexes the type checker's results in [`TypeInfo`].

use std::sync::Arc;

use crate::{functions::Function, types::Type, value::Value};

/// An expression node.
#[derive(Debug, Clone)]
pub(crate) struct Expr {
    /// Unique within the tree.
    pub(crate) id: u32,
    /// Byte offset in the source.
    pub(crate) offset: u32,
    pub(crate) kind: Kind,
}

#[derive(Debug, Clone)]
pub(crate) enum Kind {
    /// A constant.
    Literal(Value),
    /// An identifier.
    Ident(Arc<str>),
    /// `operand.field`, or `has(operand.field)`.
    Select { operand: Box<Expr>, field: Arc<str>, test: bool },
    /// A function, method or operator call.
    Call(Call),
    /// `[a, ?b]`: each element, with whether it is optional.
    List(Vec<(Expr, bool)>),
    /// `{k: v, ?k: v}`.
    Map(Vec<Entry>),
    /// `Name{field: value}`.
    Struct { name: Arc<str>, fields: Vec<Field> },
    /// The expansion of a macro.
    Comprehension(Box<Comprehension>),
}

#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) function: Arc<str>,
    pub(crate) target: Option<Box<Expr>>,
    pub(crate) args: Vec<Expr>,
    /// The implementation, resolved by the type checker.
    pub(crate) run: Option<&'static Function>,
    /// The compiled pattern of a regex function, if it is a valid literal.
    pub(crate) regex: Option<Box<regex::Regex>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) key: Expr,
    pub(crate) value: Expr,
    pub(crate) optional: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Field {
    pub(crate) offset: u32,
    pub(crate) name: Arc<str>,
    pub(crate) value: Expr,
    pub(crate) optional: bool,
}

/// A loop: `accumulator = init; for var[, second] in range { if !condition { break }; accumulator = step }; result`.
#[derive(Debug, Clone)]
pub(crate) struct Comprehension {
    pub(crate) range: Expr,
    pub(crate) var: Arc<str>,
    pub(crate) second: Option<Arc<str>>,
    pub(crate) accumulator: Arc<str>,
    pub(crate) init: Expr,
    pub(crate) condition: Expr,
    pub(crate) step: Expr,
    pub(crate) result: Expr,
}

impl Comprehension {
    /// Whether this only binds a variable, as `cel.bind` does.
    pub(crate) fn is_bind(&self) -> bool {
        matches!(&self.range.kind, Kind::List(elements) if elements.is_empty())
            && matches!(self.condition.kind, Kind::Literal(Value::Bool(false)))
            && &*self.accumulator != ACCUMULATOR
    }
}

/// The accumulator variable of most macros. Source code cannot refer to it.
pub(crate) const ACCUMULATOR: &str = "@result";

/// The internal function names of operators.
pub(crate) mod operators {
    pub(crate) const CONDITIONAL: &str = "_?_:_";
    pub(crate) const AND: &str = "_&&_";
    pub(crate) const OR: &str = "_||_";
    pub(crate) const NOT: &str = "!_";
    pub(crate) const NEGATE: &str = "-_";
    pub(crate) const ADD: &str = "_+_";
    pub(crate) const EQUALS: &str = "_==_";
    pub(crate) const INDEX: &str = "_[_]";
    pub(crate) const OPTIONAL_INDEX: &str = "_[?_]";
    pub(crate) const OPTIONAL_SELECT: &str = "_?._";
    pub(crate) const NOT_STRICTLY_FALSE: &str = "@not_strictly_false";
    pub(crate) const MAP_INSERT: &str = "cel.@mapInsert";

    /// Returns the function and precedence of a binary operator.
    pub(crate) fn binary(symbol: &str) -> Option<(&'static str, u8)> {
        Some(match symbol {
            "||" => (OR, 1),
            "&&" => (AND, 2),
            "<" => ("_<_", 3),
            "<=" => ("_<=_", 3),
            ">" => ("_>_", 3),
            ">=" => ("_>=_", 3),
            "==" => (EQUALS, 3),
            "!=" => ("_!=_", 3),
            "in" => ("@in", 3),
            "+" => (ADD, 4),
            "-" => ("_-_", 4),
            "*" => ("_*_", 5),
            "/" => ("_/_", 5),
            "%" => ("_%_", 5),
            _ => return None,
        })
    }
}

/// The type checker's results, indexed by node ID.
#[derive(Debug, Clone, Default)]
pub(crate) struct TypeInfo {
    /// The type of each node.
    pub(crate) types: Vec<Option<Type>>,
    /// For each call, the indexes of the overloads that match.
    pub(crate) overloads: Vec<Vec<usize>>,
}

impl TypeInfo {
    pub(crate) fn type_of(&self, expr: &Expr) -> &Type {
        self.types.get(expr.id as usize).and_then(Option::as_ref).unwrap_or(&Type::Dyn)
    }

    pub(crate) fn overloads(&self, expr: &Expr) -> &[usize] {
        self.overloads.get(expr.id as usize).map_or(&[], Vec::as_slice)
    }
}
