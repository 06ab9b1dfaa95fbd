//! Macro expansion at parse time: `has`, the comprehensions, and variable bindings.

use std::sync::Arc;

use crate::{
    ast::{ACCUMULATOR, Comprehension, Entry, Expr, Kind, operators},
    env::Macros,
    nodes::NodeFactory,
    value::Value,
};

/// The result of trying to expand a call.
pub(crate) enum Expansion {
    /// The call was a macro, and this is its expansion.
    Expanded(Expr),
    /// The call is not a macro. Returns its target and arguments.
    None(Option<Expr>, Vec<Expr>),
    /// The call is a macro with invalid arguments, reported at this offset.
    Invalid(u32, String),
}

type ExpandResult = Result<Expr, (u32, String)>;

/// Expands a call if it is a macro.
pub(crate) fn expand(
    nodes: &mut NodeFactory,
    macros: Macros,
    offset: u32,
    name: &str,
    target: Option<Expr>,
    args: Vec<Expr>,
) -> Expansion {
    let mut expander = Expander { nodes, offset };
    let result = match (name, target, args.len()) {
        ("has", None, 1) => expander.has(args),
        ("all" | "exists" | "exists_one" | "existsOne", Some(range), 2) => expander.quantifier(name, range, args, 1),
        ("all" | "exists" | "exists_one" | "existsOne", Some(range), 3) => expander.quantifier(name, range, args, 2),
        ("map", Some(range), 2 | 3) => expander.map(range, args),
        ("filter", Some(range), 2) => expander.filter(range, args),
        ("transformList" | "transformMap" | "transformMapEntry", Some(range), 3 | 4) => {
            expander.transform(name, range, args)
        }
        ("sortBy", Some(range), 2) => expander.sort_by(range, args),
        ("optMap" | "optFlatMap", Some(target), 2) => expander.optional_map(name, target, args),
        ("bind", Some(target), 3) if macros.bind && matches!(&target.kind, Kind::Ident(name) if &**name == "cel") => {
            expander.bind(args)
        }
        (_, target, _) => return Expansion::None(target, args),
    };
    match result {
        Ok(expr) => Expansion::Expanded(expr),
        Err((offset, message)) => Expansion::Invalid(offset, message),
    }
}

struct Expander<'t> {
    nodes: &'t mut NodeFactory,
    offset: u32,
}

fn into_array<const N: usize>(args: Vec<Expr>) -> [Expr; N] {
    args.try_into().unwrap_or_else(|_| unreachable!("the argument count was checked"))
}

/// Returns the variable name in a macro argument, which must be an identifier.
fn variable(arg: &Expr, error_message: &str) -> Result<Arc<str>, (u32, String)> {
    match &arg.kind {
        Kind::Ident(name) if &**name == "__result__" => {
            Err((arg.offset, "iteration variable overwrites accumulator variable".into()))
        }
        Kind::Ident(name) => Ok(name.clone()),
        _ => Err((arg.offset, error_message.to_owned())),
    }
}

fn two_variables(first: &Expr, second: &Expr) -> Result<(Arc<str>, Arc<str>), (u32, String)> {
    let one = variable(first, "argument must be a simple name")?;
    let two = variable(second, "argument must be a simple name")?;
    if one == two { Err((second.offset, format!("duplicate variable name: {one}"))) } else { Ok((one, two)) }
}

impl Expander<'_> {
    fn node(&mut self, kind: Kind) -> Expr {
        self.nodes.node(self.offset, kind)
    }

    fn literal(&mut self, value: Value) -> Expr {
        self.node(Kind::Literal(value))
    }

    fn name(&mut self, name: &str) -> Expr {
        self.node(Kind::Ident(name.into()))
    }

    fn accumulator(&mut self) -> Expr {
        self.name(ACCUMULATOR)
    }

    fn call(&mut self, function: &str, args: Vec<Expr>) -> Expr {
        self.nodes.call(self.offset, function, None, args)
    }

    fn method(&mut self, function: &str, target: Expr, args: Vec<Expr>) -> Expr {
        self.nodes.call(self.offset, function, Some(target), args)
    }

    fn list(&mut self, elements: Vec<Expr>) -> Expr {
        self.node(Kind::List(elements.into_iter().map(|element| (element, false)).collect()))
    }

    fn has(&mut self, args: Vec<Expr>) -> ExpandResult {
        let [arg] = into_array(args);
        match arg.kind {
            Kind::Select { operand, field, test: false } => Ok(self.node(Kind::Select { operand, field, test: true })),
            _ => Err((arg.offset, "invalid argument to has() macro".into())),
        }
    }

    fn quantifier(&mut self, name: &str, range: Expr, mut args: Vec<Expr>, variables: usize) -> ExpandResult {
        let predicate = args.pop().unwrap_or_else(|| unreachable!("the argument count was checked"));
        let (var, second) = if variables == 2 {
            let (one, two) = two_variables(&args[0], &args[1])?;
            (one, Some(two))
        } else {
            (variable(&args[0], "argument must be a simple name")?, None)
        };

        let (init, condition, step, result);
        match name {
            "all" => {
                init = self.literal(Value::Bool(true));
                let accumulator = self.accumulator();
                condition = self.call(operators::NOT_STRICTLY_FALSE, vec![accumulator]);
                let accumulator = self.accumulator();
                step = self.call(operators::AND, vec![accumulator, predicate]);
                result = self.accumulator();
            }
            "exists" => {
                init = self.literal(Value::Bool(false));
                let accumulator = self.accumulator();
                let not = self.call(operators::NOT, vec![accumulator]);
                condition = self.call(operators::NOT_STRICTLY_FALSE, vec![not]);
                let accumulator = self.accumulator();
                step = self.call(operators::OR, vec![accumulator, predicate]);
                result = self.accumulator();
            }
            _ => {
                init = self.literal(Value::Int(0));
                condition = self.literal(Value::Bool(true));
                let (accumulator, one) = (self.accumulator(), self.literal(Value::Int(1)));
                let incremented = self.call(operators::ADD, vec![accumulator, one]);
                let accumulator = self.accumulator();
                step = self.call(operators::CONDITIONAL, vec![predicate, incremented, accumulator]);
                let (accumulator, one) = (self.accumulator(), self.literal(Value::Int(1)));
                result = self.call(operators::EQUALS, vec![accumulator, one]);
            }
        }

        let comprehension =
            Comprehension { range, var, second, accumulator: ACCUMULATOR.into(), init, condition, step, result };
        Ok(self.node(Kind::Comprehension(Box::new(comprehension))))
    }

    /// Builds a comprehension that runs `step` for each element that passes `filter`.
    fn collect(
        &mut self,
        range: Expr,
        var: Arc<str>,
        second: Option<Arc<str>>,
        init: Expr,
        step: Expr,
        filter: Option<Expr>,
    ) -> Expr {
        let step = match filter {
            Some(filter) => {
                let accumulator = self.accumulator();
                self.call(operators::CONDITIONAL, vec![filter, step, accumulator])
            }
            None => step,
        };
        let (condition, result) = (self.literal(Value::Bool(true)), self.accumulator());
        let comprehension =
            Comprehension { range, var, second, accumulator: ACCUMULATOR.into(), init, condition, step, result };
        self.node(Kind::Comprehension(Box::new(comprehension)))
    }

    fn collect_list(
        &mut self,
        range: Expr,
        var: Arc<str>,
        second: Option<Arc<str>>,
        element: Expr,
        filter: Option<Expr>,
    ) -> Expr {
        let init = self.list(vec![]);
        let (accumulator, element) = (self.accumulator(), self.list(vec![element]));
        let step = self.call(operators::ADD, vec![accumulator, element]);
        self.collect(range, var, second, init, step, filter)
    }

    fn map(&mut self, range: Expr, mut args: Vec<Expr>) -> ExpandResult {
        let var = variable(&args[0], "argument is not an identifier")?;
        let element = args.pop().unwrap_or_else(|| unreachable!("the argument count was checked"));
        let filter = if args.len() == 2 { args.pop() } else { None };
        Ok(self.collect_list(range, var, None, element, filter))
    }

    fn filter(&mut self, range: Expr, args: Vec<Expr>) -> ExpandResult {
        let [element, filter] = into_array(args);
        let var = variable(&element, "argument is not an identifier")?;
        Ok(self.collect_list(range, var, None, element, Some(filter)))
    }

    fn transform(&mut self, name: &str, range: Expr, mut args: Vec<Expr>) -> ExpandResult {
        let (var, second) = two_variables(&args[0], &args[1])?;
        let element = args.pop().unwrap_or_else(|| unreachable!("the argument count was checked"));
        let filter = if args.len() == 3 { args.pop() } else { None };
        if name == "transformList" {
            return Ok(self.collect_list(range, var, Some(second), element, filter));
        }

        let init = self.node(Kind::Map(Vec::<Entry>::new()));
        let mut inserted = vec![self.accumulator()];
        if name == "transformMap" {
            inserted.push(self.name(&var));
        }

        inserted.push(element);
        let step = self.call(operators::MAP_INSERT, inserted);
        Ok(self.collect(range, var, Some(second), init, step, filter))
    }

    /// Builds an expression that evaluates `body` with `name` bound to `value`.
    fn bind_variable(&mut self, name: Arc<str>, value: Expr, body: Expr) -> Expr {
        let (range, condition, step) = (self.list(vec![]), self.literal(Value::Bool(false)), self.name(&name));
        let comprehension = Comprehension {
            range,
            var: "#unused".into(),
            second: None,
            accumulator: name,
            init: value,
            condition,
            step,
            result: body,
        };
        self.node(Kind::Comprehension(Box::new(comprehension)))
    }

    fn bind(&mut self, args: Vec<Expr>) -> ExpandResult {
        let [name, value, body] = into_array(args);
        let Kind::Ident(name) = &name.kind else {
            return Err((name.offset, "cel.bind() variable names must be simple identifiers".into()));
        };
        Ok(self.bind_variable(name.clone(), value, body))
    }

    fn sort_by(&mut self, range: Expr, args: Vec<Expr>) -> ExpandResult {
        if matches!(range.kind, Kind::Literal(_) | Kind::Map(_) | Kind::Struct { .. }) {
            let message = "sortBy can only be applied to a list, identifier, comprehension, call or select expression";
            return Err((range.offset, message.into()));
        }
        let input = "@__sortBy_input__";
        let elements = self.name(input);
        let keys = self.map(elements, args)?;
        let list = self.name(input);
        let sorted = self.method("@sortByAssociatedKeys", list, vec![keys]);
        Ok(self.bind_variable(input.into(), range, sorted))
    }

    fn optional_map(&mut self, name: &str, target: Expr, args: Vec<Expr>) -> ExpandResult {
        let [var, body] = into_array(args);
        let Kind::Ident(var) = &var.kind else {
            return Err((var.offset, format!("{name}() variable name must be a simple identifier")));
        };
        let target_copy = self.nodes.copy(&target);
        let condition = self.method("hasValue", target, vec![]);
        let value = self.method("value", target_copy, vec![]);
        let mapped = self.bind_variable(var.clone(), value, body);
        let mapped = if name == "optMap" { self.call("optional.of", vec![mapped]) } else { mapped };
        let none = self.call("optional.none", vec![]);
        Ok(self.call(operators::CONDITIONAL, vec![condition, mapped, none]))
    }
}
