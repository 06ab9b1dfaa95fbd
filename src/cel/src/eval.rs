//! The tree-walking evaluator, which enforces a runtime cost limit.

use std::sync::Arc;

use regex::Regex;

use crate::{
    ast::{Call, Comprehension, Expr, Kind, operators},
    cost::{self, LIST_CREATE_COST, MAP_CREATE_COST, MESSAGE_CREATE_COST},
    error::EvalError,
    library,
    limits::{Extent, Usage},
    value::{Key, Map, Value},
};

/// The cost of compiling a small and a large pattern that is not a literal. Kubernetes charges nothing for it.
const PATTERN_COMPILE_COSTS: (u64, u64) = (100, 50_000);

/// Supplies the values of an expression's variables.
pub trait Activation {
    /// Returns a variable's value, or `None` if it is unbound.
    fn variable(&self, name: &str) -> Option<Value>;

    /// Lazily evaluates the field `_field` of the variable `_name`, and adds the cost of doing so to `_cost`. Returns
    /// `None` if the variable is not lazy.
    fn field(&self, _name: &str, _field: &str, _cost: &mut u64) -> Option<Result<Value, EvalError>> {
        None
    }
}

impl<const N: usize> Activation for [(&str, Value); N] {
    fn variable(&self, name: &str) -> Option<Value> {
        self.iter().find(|(bound_name, _)| *bound_name == name).map(|(_, value)| value.clone())
    }
}

type EvalResult = Result<Value, EvalError>;

/// Evaluates an expression, and returns the result and its cost.
pub(crate) fn evaluate(expr: &Expr, activation: &dyn Activation, limit: u64) -> (EvalResult, u64) {
    let mut evaluator =
        Evaluator { activation, limit, cost: 0, locals: Vec::new(), usage: Usage::default(), last_pattern: None };
    let result = evaluator.eval(expr);
    (result, evaluator.cost)
}

struct Evaluator<'a> {
    activation: &'a dyn Activation,
    limit: u64,
    cost: u64,
    /// Variables bound by macros. They may hold errors, which `&&` and `||` can still absorb.
    locals: Vec<(Arc<str>, EvalResult)>,
    usage: Usage,
    /// The latest pattern that was not a literal.
    last_pattern: Option<(Arc<str>, Regex)>,
}

impl Evaluator<'_> {
    fn charge(&mut self, cost: u64) -> Result<(), EvalError> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.limit { Err(EvalError::CostExceeded) } else { Ok(()) }
    }

    fn local(&self, name: &str) -> Option<&EvalResult> {
        self.locals.iter().rev().find(|(bound_name, _)| &**bound_name == name).map(|(_, value)| value)
    }

    fn eval(&mut self, expr: &Expr) -> EvalResult {
        match &expr.kind {
            Kind::Literal(value) => Ok(value.clone()),
            Kind::Ident(name) => {
                self.charge(1)?;
                if let Some(value) = self.local(name) {
                    return value.clone();
                }
                let name = name.strip_prefix('.').unwrap_or(name);
                self.activation.variable(name).ok_or_else(|| EvalError::NoSuchAttribute(name.to_owned()))
            }
            Kind::Select { operand, field, test } => self.select(operand, field, *test),
            Kind::Call(call) => self.call(call),
            Kind::List(elements) => {
                let mut items = Vec::with_capacity(elements.len());
                for (element, optional) in elements {
                    items.extend(unwrap_element(self.eval(element)?, *optional)?);
                }
                self.charge(LIST_CREATE_COST)?;
                Extent::of(&items).check()?;
                Ok(Value::list(items))
            }
            Kind::Map(entries) => {
                let mut map = Map::default();
                for entry in entries {
                    let key = self.eval(&entry.key)?;
                    let key = Key::from_value(&key)
                        .ok_or_else(|| EvalError::other(format!("unsupported key type: {}", key.type_of().name())))?;
                    if let Some(value) = unwrap_element(self.eval(&entry.value)?, entry.optional)? {
                        map.insert(key, value);
                    }
                }

                self.charge(MAP_CREATE_COST)?;
                map.extent.check()?;
                Ok(Value::Map(Arc::new(map)))
            }
            Kind::Struct { name, fields } => {
                let name: Arc<str> = name.strip_prefix('.').unwrap_or(name).into();
                let mut map = Map { name: Some(name), ..Map::default() };
                for field in fields {
                    if let Some(value) = unwrap_element(self.eval(&field.value)?, field.optional)? {
                        map.insert(Key::String(field.name.clone()), value);
                    }
                }
                self.charge(MESSAGE_CREATE_COST)?;
                map.extent.check()?;
                Ok(Value::Map(Arc::new(map)))
            }
            Kind::Comprehension(comprehension) => self.comprehension(comprehension),
        }
    }

    fn select(&mut self, operand: &Expr, field: &Arc<str>, test: bool) -> EvalResult {
        if let Kind::Ident(name) = &operand.kind
            && self.local(name).is_none()
        {
            let mut field_cost = 0;
            if let Some(value) = self.activation.field(name, field, &mut field_cost) {
                self.charge(field_cost.saturating_add(1))?;
                return value;
            }
        }

        let value = self.eval(operand)?;
        if !test {
            self.charge(1)?;
        }

        let lookup = |value: &Value| match value {
            Value::Map(map) => Ok(map.entries.get(&Key::String(field.clone())).or(map.missing.as_ref()).cloned()),
            Value::List(_) if !test => Err(EvalError::other("unsupported index type 'string' in list")),
            _ => Ok(None),
        };

        if let Value::Optional(optional) = &value {
            let inner = optional.as_ref().map_or(Ok(None), |inner| lookup(inner))?;
            return Ok(if test {
                Value::Bool(inner.is_some())
            } else {
                inner.map_or(Value::Optional(None), Value::some)
            });
        }

        let selected = lookup(&value)?;
        if test {
            return Ok(Value::Bool(selected.is_some()));
        }
        selected.ok_or_else(|| EvalError::NoSuchKey(field.to_string()))
    }

    fn call(&mut self, call: &Call) -> EvalResult {
        match (&*call.function, call.args.as_slice()) {
            (operators::AND, [one, other]) => return self.logical(one, other, false),
            (operators::OR, [one, other]) => return self.logical(one, other, true),
            (operators::CONDITIONAL, [condition, if_true, if_false]) => {
                return match self.eval(condition)? {
                    Value::Bool(true) => self.eval(if_true),
                    Value::Bool(false) => self.eval(if_false),
                    _ => Err(EvalError::NoSuchOverload),
                };
            }
            (operators::NOT_STRICTLY_FALSE, [arg]) => {
                let value = self.eval(arg);
                self.charge(1)?;
                return match value {
                    Err(EvalError::CostExceeded) => Err(EvalError::CostExceeded),
                    Ok(Value::Bool(value)) => Ok(Value::Bool(value)),
                    _ => Ok(Value::Bool(true)),
                };
            }
            _ => {}
        }

        let mut args = Vec::with_capacity(call.args.len() + 1);
        if let Some(target) = &call.target {
            args.push(self.eval(target)?);
        }

        // `or` and `orValue` short-circuit.
        if let ("or" | "orValue", [Value::Optional(Some(inner))]) = (&*call.function, args.as_slice()) {
            let value = if &*call.function == "or" { args[0].clone() } else { (**inner).clone() };
            self.charge(1)?;
            return Ok(value);
        }

        for arg in &call.args {
            args.push(self.eval(arg)?);
        }
        let function = call.run.ok_or(EvalError::NoSuchOverload)?;
        self.charge(cost::call_cost(function.name, &args))?;
        self.usage.before_call(function.name, &args)?;

        let result = match (&call.regex, args.get(1)) {
            (Some(regex), _) => library::regex::call(function.name, regex, &args)?,
            (None, Some(Value::String(pattern))) if library::regex::takes_pattern(function.name) => {
                library::regex::call(function.name, self.regex(pattern)?, &args)?
            }
            _ => (function.run)(&args)?,
        };
        self.charge(cost::result_cost(function.name, &result))?;
        self.usage.after_call(&result)?;
        Ok(result)
    }

    /// Compiles a pattern, unless it is the previous one.
    fn regex(&mut self, pattern: &Arc<str>) -> Result<&Regex, EvalError> {
        let regex = match self.last_pattern.take().filter(|(last, _)| last == pattern) {
            Some((_, regex)) => regex,
            None => {
                let compiled = library::regex::compile(pattern);
                let (small, large) = PATTERN_COMPILE_COSTS;
                self.charge(if matches!(compiled, Ok((_, false))) { small } else { large })?;
                compiled?.0
            }
        };
        Ok(&self.last_pattern.insert((pattern.clone(), regex)).1)
    }

    /// Evaluates `&&` or `||`. If either side is `short_circuit`, an error on the other side is ignored.
    fn logical(&mut self, one: &Expr, other: &Expr, short_circuit: bool) -> EvalResult {
        let left = self.eval(one);
        match &left {
            Ok(Value::Bool(value)) if *value == short_circuit => return left,
            Err(EvalError::CostExceeded) => return left,
            _ => {}
        }

        let right = self.eval(other);
        match (left, right) {
            (_, Ok(Value::Bool(value))) if value == short_circuit => Ok(Value::Bool(value)),
            (_, Err(EvalError::CostExceeded)) => Err(EvalError::CostExceeded),
            (Ok(Value::Bool(_)), Ok(Value::Bool(value))) => Ok(Value::Bool(value)),
            (Err(error), _) | (Ok(Value::Bool(_)), Err(error)) => Err(error),
            _ => Err(EvalError::NoSuchOverload),
        }
    }

    fn comprehension(&mut self, comprehension: &Comprehension) -> EvalResult {
        let range = self.eval(&comprehension.range)?;
        let accumulator = self.locals.len();
        let init = self.eval(&comprehension.init);
        if matches!(init, Err(EvalError::CostExceeded)) {
            return init;
        }
        self.locals.push((comprehension.accumulator.clone(), init));
        let result = self.iterate(comprehension, &range, accumulator).and_then(|()| self.eval(&comprehension.result));
        self.locals.truncate(accumulator);
        result
    }

    fn iterate(&mut self, comprehension: &Comprehension, range: &Value, accumulator: usize) -> Result<(), EvalError> {
        match range {
            Value::List(list) => {
                for (index, item) in list.items.iter().enumerate() {
                    let position = Value::Int(i64::try_from(index).unwrap_or(i64::MAX));
                    let (first, second) = match &comprehension.second {
                        Some(name) => (position, Some((name, item.clone()))),
                        None => (item.clone(), None),
                    };
                    if !self.run_iteration(comprehension, accumulator, first, second)? {
                        break;
                    }
                }
                Ok(())
            }
            Value::Map(map) => {
                for (key, value) in &map.entries {
                    let second = comprehension.second.as_ref().map(|name| (name, value.clone()));
                    if !self.run_iteration(comprehension, accumulator, key.value(), second)? {
                        break;
                    }
                }
                Ok(())
            }
            _ => Err(EvalError::NoSuchOverload),
        }
    }

    /// Runs one iteration, and returns whether the loop continues.
    fn run_iteration(
        &mut self,
        comprehension: &Comprehension,
        accumulator: usize,
        first: Value,
        second: Option<(&Arc<str>, Value)>,
    ) -> Result<bool, EvalError> {
        self.locals.push((comprehension.var.clone(), Ok(first)));
        if let Some((name, value)) = second {
            self.locals.push((name.clone(), Ok(value)));
        }

        let should_continue = match &comprehension.condition.kind {
            Kind::Literal(value) => value.is_true(),
            _ => self.eval(&comprehension.condition)?.is_true(),
        };
        if should_continue {
            self.step(&comprehension.step, comprehension, accumulator)?;
        }

        self.locals.truncate(accumulator + 1);
        Ok(should_continue)
    }

    /// Updates the accumulator. Appends and map inserts happen in place.
    fn step(&mut self, step: &Expr, comprehension: &Comprehension, accumulator: usize) -> Result<(), EvalError> {
        let is_accumulator =
            |expr: &Expr| matches!(&expr.kind, Kind::Ident(name) if *name == comprehension.accumulator);
        if let Kind::Call(Call { function, args, target: None, .. }) = &step.kind {
            match (&**function, args.as_slice()) {
                (operators::CONDITIONAL, [condition, if_true, if_false]) if is_accumulator(if_false) => {
                    return match self.eval(condition)? {
                        Value::Bool(true) => self.step(if_true, comprehension, accumulator),
                        Value::Bool(false) => self.charge(1),
                        _ => Err(EvalError::NoSuchOverload),
                    };
                }
                (operators::ADD, [accumulated, appended])
                    if is_accumulator(accumulated) && matches!(appended.kind, Kind::List(_)) =>
                {
                    let appended = self.eval(appended)?;
                    self.charge(2)?;
                    if let (Ok(Value::List(accumulated)), Value::List(appended)) =
                        (&mut self.locals[accumulator].1, appended)
                    {
                        let accumulated = Arc::make_mut(accumulated);
                        appended.items.iter().for_each(|item| accumulated.push(item.clone()));
                        return accumulated.extent.check();
                    }
                    return Err(EvalError::NoSuchOverload);
                }
                (operators::MAP_INSERT, [accumulated, operands @ ..]) if is_accumulator(accumulated) => {
                    let operands: Vec<Value> = operands.iter().map(|arg| self.eval(arg)).collect::<Result<_, _>>()?;
                    self.charge(2)?;
                    if let Ok(Value::Map(accumulated)) = &mut self.locals[accumulator].1 {
                        self.usage.before_insert(&operands)?;
                        return library::insert(Arc::make_mut(accumulated), &operands);
                    }
                    return Err(EvalError::NoSuchOverload);
                }
                _ => {}
            }
        }

        let value = self.eval(step);
        if matches!(value, Err(EvalError::CostExceeded)) {
            return value.map(drop);
        }
        self.locals[accumulator].1 = value;
        Ok(())
    }
}

/// Unwraps an element of a literal if it is marked optional. `None` means that it is omitted.
fn unwrap_element(value: Value, optional: bool) -> Result<Option<Value>, EvalError> {
    match (optional, value) {
        (false, value) => Ok(Some(value)),
        (true, Value::Optional(inner)) => Ok(inner.map(|inner| (*inner).clone())),
        (true, value) => Err(EvalError::other(format!(
            "cannot initialize optional list element from non-optional value {}",
            value.type_of().name()
        ))),
    }
}
