//! Creates the nodes of a syntax tree, and bounds its height and size.

use crate::{
    ast::{Call, Comprehension, Entry, Expr, Field, Kind},
    value::Value,
    visit_children,
};

/// Maximum height of the tree, over which all later stages recurse. The parser's own limit does not bound it: each of
/// its levels can hold a chain of operators, and a macro adds levels.
const HEIGHT_MAX: u16 = 512;
/// Maximum number of nodes. `optMap` copies its target, so a chain of calls grows exponentially.
const NODES_MAX: usize = 200_000;

/// Creates nodes with unique IDs.
pub(crate) struct NodeFactory {
    /// The height of each node, by ID. The ID 0 is for nodes that the type checker adds.
    heights: Vec<u16>,
    /// Whether a node beyond the limits was replaced with `null`.
    pub(crate) is_truncated: bool,
}

impl NodeFactory {
    pub(crate) fn new() -> Self {
        Self { heights: vec![0], is_truncated: false }
    }

    /// Returns an exclusive upper bound of the IDs.
    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.heights.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn node(&mut self, offset: u32, kind: Kind) -> Expr {
        let mut expr = Expr { id: self.count(), offset, kind };
        let mut height = 1;
        visit_children(&expr, &mut |child| height = height.max(self.heights[child.id as usize] + 1));
        if height > HEIGHT_MAX || self.heights.len() > NODES_MAX {
            (expr.kind, height, self.is_truncated) = (Kind::Literal(Value::Null), 1, true);
        }

        self.heights.push(height);
        expr
    }

    pub(crate) fn call(&mut self, offset: u32, function: &str, target: Option<Expr>, args: Vec<Expr>) -> Expr {
        let call = Call { function: function.into(), target: target.map(Box::new), args, run: None, regex: None };
        self.node(offset, Kind::Call(call))
    }

    /// Copies a subtree with fresh IDs.
    pub(crate) fn copy(&mut self, expr: &Expr) -> Expr {
        let kind = match &expr.kind {
            Kind::Literal(_) | Kind::Ident(_) => expr.kind.clone(),
            Kind::Select { operand, field, test } => {
                Kind::Select { operand: Box::new(self.copy(operand)), field: field.clone(), test: *test }
            }
            Kind::Call(call) => Kind::Call(Call {
                function: call.function.clone(),
                target: call.target.as_ref().map(|target| Box::new(self.copy(target))),
                args: call.args.iter().map(|arg| self.copy(arg)).collect(),
                run: None,
                regex: None,
            }),
            Kind::List(elements) => {
                Kind::List(elements.iter().map(|(e, optional)| (self.copy(e), *optional)).collect())
            }
            Kind::Map(entries) => Kind::Map(
                entries
                    .iter()
                    .map(|entry| Entry {
                        key: self.copy(&entry.key),
                        value: self.copy(&entry.value),
                        optional: entry.optional,
                    })
                    .collect(),
            ),
            Kind::Struct { name, fields } => Kind::Struct {
                name: name.clone(),
                fields: fields.iter().map(|field| Field { value: self.copy(&field.value), ..field.clone() }).collect(),
            },
            Kind::Comprehension(comprehension) => Kind::Comprehension(Box::new(Comprehension {
                range: self.copy(&comprehension.range),
                var: comprehension.var.clone(),
                second: comprehension.second.clone(),
                accumulator: comprehension.accumulator.clone(),
                init: self.copy(&comprehension.init),
                condition: self.copy(&comprehension.condition),
                step: self.copy(&comprehension.step),
                result: self.copy(&comprehension.result),
            })),
        };
        self.node(expr.offset, kind)
    }
}
