//! Static cost estimation and runtime cost accounting, in kube-apiserver's units of roughly 50 nanoseconds.
//!
//! The estimate decides whether a CRD is accepted, and published CRDs are tuned to kube-apiserver's estimator. This one
//! therefore reproduces it even where it is not a true upper bound. The runtime limit bounds the actual cost.

mod runtime;

use std::{collections::HashMap, sync::Arc};

pub(crate) use self::runtime::{call_cost, result_cost};
use crate::{
    ast::{Call, Comprehension, Expr, Kind, TypeInfo, operators},
    functions::{Function, Overload},
    schema::Decl,
    types::Type,
    value::Value,
};

pub(crate) const STRING_TRAVERSAL_FACTOR: f64 = 0.1;
pub(crate) const REGEX_LENGTH_FACTOR: f64 = 0.25;
pub(crate) const LIST_CREATE_COST: u64 = 10;
pub(crate) const MAP_CREATE_COST: u64 = 30;
pub(crate) const MESSAGE_CREATE_COST: u64 = 40;
/// Cost of an authorizer check.
pub(crate) const AUTHORIZER_CHECK_COST: u64 = 350_000;

/// Assumed length of the pattern of a named format, which is not known statically.
const FORMAT_PATTERN_LENGTH: u64 = 128;
/// Assumed size of a named format in a comparison.
const FORMAT_SIZE: u64 = 64;

/// Inclusive lower and upper bounds of a cost or size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

const UNKNOWN: Bounds = Bounds { min: 0, max: u64::MAX };
const ZERO: Bounds = Bounds::fixed(0);
const ONE: Bounds = Bounds::fixed(1);

impl Bounds {
    pub(crate) const fn fixed(value: u64) -> Self {
        Self { min: value, max: value }
    }

    fn up_to(max: u64) -> Self {
        Self { min: 0, max }
    }

    fn plus(self, other: Self) -> Self {
        Self { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }

    fn times(self, other: Self) -> Self {
        Self { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }

    fn scale(self, factor: f64) -> Self {
        Self { min: scaled(self.min, factor), max: scaled(self.max, factor) }
    }

    fn union(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

#[allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "casts saturate"
)]
pub(crate) fn scaled(value: u64, factor: f64) -> u64 {
    (value as f64 * factor).ceil() as u64
}

/// Estimates the cost of a checked expression. `root` is the schema of `self` and `oldSelf`.
pub(crate) fn estimate(expr: &Expr, type_info: &TypeInfo, root: &Decl) -> Bounds {
    Estimator {
        type_info,
        root,
        paths: HashMap::new(),
        locals: HashMap::new(),
        node_sizes: HashMap::new(),
        entries: HashMap::new(),
    }
    .cost(expr)
}

type Path = Vec<Arc<str>>;

/// Size bounds of a container's keys and values.
#[derive(Debug, Clone, Copy)]
struct EntrySizes {
    is_list: bool,
    key: Bounds,
    value: Bounds,
}

impl EntrySizes {
    fn union(self, other: Self) -> Self {
        Self { is_list: self.is_list, key: self.key.union(other.key), value: self.value.union(other.value) }
    }
}

#[derive(Debug, Clone)]
struct Local {
    path: Path,
    size: Option<Bounds>,
    entries: Option<EntrySizes>,
}

/// The estimated cost of a call and the size of its result.
struct Estimate {
    cost: Bounds,
    size: Option<Bounds>,
}

impl Estimate {
    fn cost(cost: Bounds) -> Self {
        Self { cost, size: None }
    }

    fn sized(cost: Bounds, size: Bounds) -> Self {
        Self { cost, size: Some(size) }
    }
}

struct Estimator<'e> {
    type_info: &'e TypeInfo,
    root: &'e Decl,
    paths: HashMap<u32, Path>,
    locals: HashMap<Arc<str>, Vec<Local>>,
    node_sizes: HashMap<u32, Bounds>,
    entries: HashMap<u32, EntrySizes>,
}

impl Estimator<'_> {
    fn cost(&mut self, expr: &Expr) -> Bounds {
        match &expr.kind {
            Kind::Literal(Value::Type(_)) => ONE,
            Kind::Literal(_) => ZERO,
            Kind::Ident(name) => {
                let path = self.local(name).map_or_else(|| vec![name.clone()], |local| local.path.clone());
                self.paths.insert(expr.id, path);
                ONE
            }
            Kind::Select { operand, test: true, .. } => self.cost(operand),
            Kind::Select { operand, field, .. } => {
                let cost = self.cost(operand);
                let operand_type = self.type_info.type_of(operand);
                let is_charged = matches!(operand_type, Type::Map(..) | Type::Struct(_) | Type::Param(_));
                let mut path = self.path(operand);
                path.push(field.clone());
                self.paths.insert(expr.id, path);
                cost.plus(if is_charged { ONE } else { ZERO })
            }
            Kind::Call(call) => self.call(expr, call),
            Kind::List(elements) => {
                let mut cost = Bounds::fixed(LIST_CREATE_COST);
                let mut size = Bounds { min: if elements.is_empty() { 0 } else { u64::MAX }, max: 0 };
                for (element, _) in elements {
                    cost = cost.plus(self.cost(element));
                    size = size.union(self.size_or_unknown(element));
                }
                self.entries.insert(expr.id, EntrySizes { is_list: true, key: ONE, value: size });
                cost
            }
            Kind::Map(entries) => {
                let mut cost = Bounds::fixed(MAP_CREATE_COST);
                let empty = Bounds { min: if entries.is_empty() { 0 } else { u64::MAX }, max: 0 };
                let (mut key, mut value) = (empty, empty);
                for entry in entries {
                    cost = cost.plus(self.cost(&entry.key)).plus(self.cost(&entry.value));
                    key = key.union(self.size_or_unknown(&entry.key));
                    value = value.union(self.size_or_unknown(&entry.value));
                }
                self.entries.insert(expr.id, EntrySizes { is_list: false, key, value });
                cost
            }
            Kind::Struct { fields, .. } => {
                fields.iter().fold(Bounds::fixed(MESSAGE_CREATE_COST), |cost, field| cost.plus(self.cost(&field.value)))
            }
            Kind::Comprehension(comprehension) if comprehension.is_bind() => self.bind(expr, comprehension),
            Kind::Comprehension(comprehension) => self.comprehension(expr, comprehension),
        }
    }

    fn local(&self, name: &str) -> Option<&Local> {
        self.locals.get(name).and_then(|locals| locals.last())
    }

    fn push(&mut self, name: &Arc<str>, local: Local) {
        self.locals.entry(name.clone()).or_default().push(local);
    }

    fn pop(&mut self, name: &Arc<str>) {
        if let Some(locals) = self.locals.get_mut(name) {
            locals.pop();
        }
    }

    fn path(&self, expr: &Expr) -> Path {
        if let Kind::Ident(name) = &expr.kind
            && let Some(local) = self.local(name)
        {
            return local.path.clone();
        }
        self.paths.get(&expr.id).cloned().unwrap_or_default()
    }

    /// Returns the size bound that the schema gives the value at `path`.
    ///
    /// As upstream, the first segment stands for the root whatever its name. An element of a computed list, such as the
    /// result of `split` or `filter`, has the path `@items` and so gets the size of the root.
    fn declared_size(&self, path: &[Arc<str>]) -> Option<Bounds> {
        let (_, rest) = path.split_first()?;
        self.root.size_at(rest).map(Bounds::up_to)
    }

    fn size(&mut self, expr: &Expr) -> Option<Bounds> {
        if let Some(size) = self.node_sizes.get(&expr.id) {
            return Some(*size);
        }

        match &expr.kind {
            Kind::Literal(Value::String(text)) => return Some(Bounds::fixed(text.chars().count() as u64)),
            Kind::Literal(Value::Bytes(bytes)) => return Some(Bounds::fixed(bytes.len() as u64)),
            // Upstream parses a type name as an identifier, which resolves to the root.
            Kind::Literal(Value::Type(_)) => return Some(Bounds::up_to(self.root.max)),
            Kind::Literal(_) => return Some(ONE),
            Kind::List(elements) => return Some(Bounds::fixed(elements.len() as u64)),
            Kind::Map(entries) => return Some(Bounds::fixed(entries.len() as u64)),
            _ => {}
        }

        if let Some(size) = self.declared_size(&self.path(expr)) {
            self.node_sizes.insert(expr.id, size);
            return Some(size);
        }

        if is_scalar(self.type_info.type_of(expr)) {
            return Some(ONE);
        }
        match &expr.kind {
            Kind::Ident(name) => self.local(name).and_then(|local| local.size),
            _ => None,
        }
    }

    fn size_or_unknown(&mut self, expr: &Expr) -> Bounds {
        self.size(expr).unwrap_or(UNKNOWN)
    }

    fn entries(&self, expr: &Expr) -> Option<EntrySizes> {
        if let Some(entries) = self.entries.get(&expr.id) {
            return Some(*entries);
        }
        match &expr.kind {
            Kind::Ident(name) => self.local(name).and_then(|local| local.entries),
            _ => None,
        }
    }

    fn loop_variable(&self, range: &Expr, part: &str, size: Option<Bounds>) -> Local {
        let mut path = self.path(range);
        path.push(part.into());
        Local { path, size, entries: None }
    }

    fn comprehension(&mut self, expr: &Expr, comprehension: &Comprehension) -> Bounds {
        let mut cost = self.cost(&comprehension.range).plus(self.cost(&comprehension.init));
        let accumulator = Local {
            path: self.path(&comprehension.init),
            size: self.size(&comprehension.init),
            entries: self.entries(&comprehension.init),
        };
        self.push(&comprehension.accumulator, accumulator);

        let entries = self.entries(&comprehension.range);
        let is_list = entries.map_or_else(
            || matches!(self.type_info.type_of(&comprehension.range), Type::List(_)),
            |entries| entries.is_list,
        );

        let (key, value) = (entries.map(|entries| entries.key), entries.map(|entries| entries.value));
        let (keys, values) = if is_list { ("@indices", "@items") } else { ("@keys", "@values") };
        if let Some(second) = &comprehension.second {
            let (key, value) = (
                self.loop_variable(&comprehension.range, keys, key),
                self.loop_variable(&comprehension.range, values, value),
            );
            self.push(&comprehension.var, key);
            self.push(second, value);
        } else {
            let (part, size) = if is_list { (values, value) } else { (keys, key) };
            let local = self.loop_variable(&comprehension.range, part, size);
            self.push(&comprehension.var, local);
        }

        let per_iteration = self.cost(&comprehension.condition).plus(self.cost(&comprehension.step));
        self.pop(&comprehension.var);
        if let Some(second) = &comprehension.second {
            self.pop(second);
        }

        cost = cost.plus(self.cost(&comprehension.result));
        self.pop(&comprehension.accumulator);

        let count = self.size_or_unknown(&comprehension.range);
        match &comprehension.init.kind {
            Kind::Literal(_) => {
                if let Some(size) = self.size(&comprehension.init) {
                    self.node_sizes.insert(expr.id, size);
                }
            }
            Kind::List(_) | Kind::Map(_) => {
                self.node_sizes.insert(expr.id, count);
                if let Some(entries) = self.entries(&comprehension.step) {
                    self.entries.insert(expr.id, entries);
                }
            }
            _ => {}
        }

        cost.plus(count.times(per_iteration))
    }

    fn bind(&mut self, expr: &Expr, comprehension: &Comprehension) -> Bounds {
        let cost = self.cost(&comprehension.range).plus(self.cost(&comprehension.init));
        let local = Local {
            path: self.path(&comprehension.init),
            size: self.size(&comprehension.init),
            entries: self.entries(&comprehension.init),
        };
        self.push(&comprehension.accumulator, local);

        let cost = cost.plus(self.cost(&comprehension.result));
        if let Some(size) = self.size(&comprehension.result) {
            self.node_sizes.insert(expr.id, size);
        }
        if let Some(entries) = self.entries(&comprehension.result) {
            self.entries.insert(expr.id, entries);
        }

        self.pop(&comprehension.accumulator);
        cost
    }

    fn call(&mut self, expr: &Expr, call: &Call) -> Bounds {
        if &*call.function == "dyn" {
            let [arg] = call.args.as_slice() else { return ONE };
            let cost = self.cost(arg);
            if let Some(size) = self.size(arg) {
                self.node_sizes.insert(expr.id, size);
            }
            if let Some(entries) = self.entries(arg) {
                self.entries.insert(expr.id, entries);
            }
            return cost.plus(ONE);
        }

        let costs: Vec<Bounds> = call.args.iter().map(|arg| self.cost(arg)).collect();
        let overloads = self.type_info.overloads(expr).to_vec();
        let Some(function) = call.run.filter(|_| !overloads.is_empty()) else { return ZERO };
        let target = call.target.as_ref().map_or(ZERO, |target| self.cost(target));
        let mut total = Bounds { min: u64::MAX, max: 0 };
        let mut size: Option<Bounds> = None;
        for index in overloads {
            let overload = &function.overloads[index];
            let estimate = self.overload(expr, function, overload, call, &costs);
            total = total.union(estimate.cost);
            if let Some(result_size) = estimate.size {
                size = Some(size.map_or(result_size, |size| size.union(result_size)));
            }

            if function.name == operators::INDEX {
                let segment = match &overload.params[0] {
                    Type::List(_) => Some("@items"),
                    Type::Map(..) => Some("@values"),
                    _ => None,
                };
                if let Some(part) = segment {
                    size = self.entries(&call.args[0]).map(|entries| entries.value);
                    let mut path = self.path(&call.args[0]);
                    path.push(part.into());
                    self.paths.insert(expr.id, path);
                }
            }

            if size.is_none() {
                size = self.size(expr);
            }
        }

        if let Some(size) = size {
            self.node_sizes.insert(expr.id, size);
        }
        target.plus(total)
    }

    /// Returns the cost of traversing one element of a list.
    fn element(&mut self, list: &Expr) -> Option<Bounds> {
        let Type::List(element_type) = self.type_info.type_of(list) else { return None };
        if !matches!(**element_type, Type::String | Type::Bytes) {
            return Some(ONE);
        }
        Some(self.element_size(list).scale(STRING_TRAVERSAL_FACTOR).plus(ONE))
    }

    fn element_size(&mut self, list: &Expr) -> Bounds {
        let mut path = self.path(list);
        if path.is_empty() {
            return UNKNOWN;
        }
        path.push("@items".into());
        self.declared_size(&path).unwrap_or(UNKNOWN)
    }

    fn overload(
        &mut self,
        expr: &Expr,
        function: &Function,
        overload: &Overload,
        call: &Call,
        costs: &[Bounds],
    ) -> Estimate {
        let args: Bounds = costs.iter().fold(ZERO, |sum, cost| sum.plus(*cost));
        if let Some(estimate) = self.library_call(function.name, overload, call) {
            return Estimate { cost: estimate.cost.plus(args), ..estimate };
        }

        let sizes: Vec<Bounds> = call.args.iter().map(|arg| self.size_or_unknown(arg)).collect();
        let target = call.target.as_ref().map(|target| self.size_or_unknown(target));
        let is_string = matches!(overload.params.first(), Some(Type::String | Type::Bytes));
        match (function.name, target, sizes.as_slice()) {
            (operators::AND | operators::OR, _, _) => {
                Estimate::cost(Bounds { min: costs[0].min, max: costs[0].plus(costs[1]).max })
            }
            (operators::CONDITIONAL, _, [_, if_true, if_false]) => {
                if let (Some(one), Some(other)) = (self.entries(&call.args[1]), self.entries(&call.args[2])) {
                    self.entries.insert(expr.id, one.union(other));
                }
                Estimate::sized(costs[0].plus(costs[1].union(costs[2])), if_true.union(*if_false))
            }
            (operators::ADD, _, [one, other]) if is_string || matches!(overload.params[0], Type::List(_)) => {
                let size = one.plus(*other);
                if let (Some(one), Some(other)) = (self.entries(&call.args[0]), self.entries(&call.args[1])) {
                    self.entries.insert(expr.id, one.union(other));
                }
                let concat_cost = if is_string { size.scale(STRING_TRAVERSAL_FACTOR) } else { ONE };
                Estimate::sized(concat_cost.plus(args), size)
            }
            (operators::EQUALS | "_!=_", _, [one, other]) => Estimate::cost(comparison_cost(*one, *other).plus(args)),
            ("_<_" | "_<=_" | "_>_" | "_>=_", _, [one, other]) if is_string => {
                Estimate::cost(comparison_cost(*one, *other).plus(args))
            }
            ("@in", _, [_, list]) if matches!(overload.params[1], Type::List(_)) => Estimate::cost(list.plus(args)),
            ("format", Some(target), _) => Estimate::cost(target.scale(STRING_TRAVERSAL_FACTOR).plus(args)),
            ("bytes", _, [size]) if matches!(overload.params[0], Type::String) => Estimate::sized(
                size.scale(STRING_TRAVERSAL_FACTOR).plus(args),
                Bounds { min: size.min, max: size.max.saturating_mul(4) },
            ),
            ("string", _, [size]) if matches!(overload.params[0], Type::Bytes) => Estimate::sized(
                size.scale(STRING_TRAVERSAL_FACTOR).plus(args),
                Bounds { min: size.min / 4, max: size.max },
            ),
            ("strings.quote", _, [size]) => Estimate::sized(
                size.scale(STRING_TRAVERSAL_FACTOR).plus(args),
                size.times(Bounds { min: 1, max: 2 }).plus(Bounds::fixed(2)),
            ),
            ("startsWith" | "endsWith", _, [size]) => Estimate::cost(size.scale(STRING_TRAVERSAL_FACTOR).plus(args)),
            ("matches", Some(target), [pattern]) => {
                let text = target.plus(ONE).scale(STRING_TRAVERSAL_FACTOR);
                Estimate::cost(text.times(pattern.scale(REGEX_LENGTH_FACTOR)).plus(args))
            }
            ("contains", Some(target), [part]) => Estimate::cost(
                target.scale(STRING_TRAVERSAL_FACTOR).times(part.scale(STRING_TRAVERSAL_FACTOR)).plus(args),
            ),
            _ => Estimate::cost(ONE.plus(args)),
        }
    }

    /// Estimates a call of a Kubernetes or extension library function, excluding its arguments. Returns `None` for
    /// other functions.
    fn library_call(&mut self, name: &str, overload: &Overload, call: &Call) -> Option<Estimate> {
        let target = call.target.as_deref();
        let sizes: Vec<Bounds> = call.args.iter().map(|arg| self.size_or_unknown(arg)).collect();
        let target_size = target.map(|target| self.size_or_unknown(target));
        let list = |size: Bounds, factor: f64| {
            Estimate::sized(size.scale(factor).plus(ONE).plus(Bounds::fixed(LIST_CREATE_COST)), size)
        };
        let int_literal = |arg: Option<&Expr>, otherwise: u64| match arg.map(|arg| &arg.kind) {
            Some(Kind::Literal(Value::Int(number))) => u64::try_from(*number).unwrap_or(0),
            _ => otherwise,
        };

        #[allow(clippy::cast_precision_loss, reason = "only scales an estimate")]
        Some(match (name, target_size, sizes.as_slice()) {
            ("check", ..) => Estimate::cost(Bounds::fixed(AUTHORIZER_CHECK_COST)),
            ("slice", Some(target_size), [_, _]) => {
                let (start, end) = (int_literal(call.args.first(), 0), int_literal(call.args.get(1), target_size.max));
                list(Bounds::fixed(end.saturating_sub(start)), 1.0)
            }
            ("lists.range", ..) => list(Bounds::fixed(int_literal(call.args.first(), u64::MAX)), 1.0),
            ("reverse", Some(target_size), []) => list(target_size, 1.0),
            ("flatten", Some(target_size), _) => {
                let depth = if call.args.is_empty() { 1 } else { int_literal(call.args.first(), u64::MAX) };
                list(target_size, depth as f64)
            }
            ("distinct", Some(target_size), []) => list(target_size.times(target_size), 2.0),
            ("sort", Some(target_size), []) => list(target_size.times(target_size), sort_factor(&overload.params[0])),
            ("@sortByAssociatedKeys", _, [keys]) => list(keys.times(*keys), sort_factor(&overload.params[1])),
            ("sets.contains" | "sets.intersects", _, [one, other]) => Estimate::cost(one.times(*other).plus(ONE)),
            ("sets.equivalent", _, [one, other]) => Estimate::cost(one.times(*other).scale(2.0).plus(ONE)),
            ("isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf", Some(target_size), _) => {
                match target.and_then(|target| self.element(target)) {
                    Some(element_cost) => Estimate::cost(target_size.times(element_cost)),
                    None => Estimate::cost(target_size.scale(STRING_TRAVERSAL_FACTOR)),
                }
            }
            ("url", _, [size]) => Estimate::sized(size.scale(STRING_TRAVERSAL_FACTOR), *size),
            ("semver" | "isSemver" | "quantity" | "isQuantity" | "ip" | "isIP" | "cidr" | "isCIDR", _, [size, ..]) => {
                Estimate::cost(size.scale(STRING_TRAVERSAL_FACTOR))
            }
            ("ip.isCanonical", _, [size]) => Estimate::cost(size.scale(2.0 * STRING_TRAVERSAL_FACTOR)),
            (operators::EQUALS, ..) => Estimate::cost(self.library_equality(call)?),
            ("lowerAscii" | "upperAscii" | "substring" | "trim", Some(target_size), _) => {
                Estimate::sized(target_size.scale(STRING_TRAVERSAL_FACTOR), target_size)
            }
            ("replace", Some(target_size), [from, to, ..]) => {
                Estimate::sized(target_size.scale(2.0 * STRING_TRAVERSAL_FACTOR), replace_size(target_size, *from, *to))
            }
            ("split", Some(target_size), _) => {
                let limit = int_literal(call.args.get(1), target_size.max);
                Estimate::sized(target_size.scale(2.0 * STRING_TRAVERSAL_FACTOR), Bounds::up_to(limit))
            }
            ("join", Some(target_size), separators) => {
                let target = target?;
                let elements = target_size.times(self.element_size(target));
                let between = Bounds { min: target_size.min.saturating_sub(1), max: target_size.max.saturating_sub(1) };
                let size = separators.iter().fold(elements, |size, separator| size.plus(separator.times(between)));
                Estimate::sized(size.scale(STRING_TRAVERSAL_FACTOR), size)
            }
            ("find" | "findAll", Some(target_size), [pattern, ..]) => {
                let text = target_size.plus(ONE).scale(STRING_TRAVERSAL_FACTOR);
                Estimate::sized(text.times(pattern.scale(REGEX_LENGTH_FACTOR)), Bounds::up_to(target_size.max))
            }
            ("validate", _, [size]) => {
                let pattern = Bounds::fixed(FORMAT_PATTERN_LENGTH).scale(REGEX_LENGTH_FACTOR);
                Estimate::cost(size.scale(STRING_TRAVERSAL_FACTOR).times(pattern))
            }
            ("containsIP" | "containsCIDR", Some(_), [size]) => {
                let address = Bounds { min: 4, max: 16 };
                let mut cost = address.plus(address).scale(STRING_TRAVERSAL_FACTOR);
                if name == "containsCIDR" {
                    cost = cost.plus(address.scale(STRING_TRAVERSAL_FACTOR)).plus(ONE);
                }
                if matches!(overload.params.get(1), Some(Type::String)) {
                    cost = cost.plus(size.scale(STRING_TRAVERSAL_FACTOR));
                }
                Estimate::cost(cost)
            }
            _ => return None,
        })
    }

    /// Estimates `==` on two values of a Kubernetes library type. Returns `None` for other types.
    fn library_equality(&mut self, call: &Call) -> Option<Bounds> {
        let [left, right] = call.args.as_slice() else { return None };
        let ty = self.type_info.type_of(left);
        if !ty.is_exactly(self.type_info.type_of(right)) {
            return None;
        }

        let size = match ty.name() {
            "net.IP" | "net.CIDR" | "kubernetes.Quantity" | "kubernetes.Semver" => return Some(ONE),
            "kubernetes.NamedFormat" => FORMAT_SIZE,
            "kubernetes.URL" => self.size(right).unwrap_or(ONE).max,
            _ => return None,
        };
        Some(Bounds { min: 1, max: size }.scale(STRING_TRAVERSAL_FACTOR))
    }
}

/// Returns the cost of comparing two values, which ends with the shorter one.
fn comparison_cost(one: Bounds, other: Bounds) -> Bounds {
    let max = one.max.min(other.max);
    Bounds { min: u64::from(max > 0), max }.scale(STRING_TRAVERSAL_FACTOR)
}

fn sort_factor(list: &Type) -> f64 {
    match list {
        Type::List(element_type) if matches!(**element_type, Type::String | Type::Bytes) => {
            2.0 + STRING_TRAVERSAL_FACTOR
        }
        _ => 2.0,
    }
}

/// Estimates the length of the result of `replace`.
fn replace_size(text: Bounds, from: Bounds, to: Bounds) -> Bounds {
    let (mut count, mut unchanged) = (ZERO, ZERO);
    if from.min == 0 {
        count.max = text.max.saturating_add(1);
        unchanged.max = text.max;
    } else if to.max <= from.min {
        unchanged.max = text.max;
    } else {
        count.max = text.max.div_ceil(from.min);
    }

    if from.max == 0 {
        count.min = text.min.saturating_add(1);
        unchanged.min = text.min;
    } else if from.max <= to.min {
        unchanged.min = text.min;
    } else {
        count.min = text.min.div_ceil(from.max);
    }
    count.times(to).plus(unchanged)
}

fn is_scalar(ty: &Type) -> bool {
    match ty {
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => true,
        other => other.optional_inner().is_some_and(is_scalar),
    }
}
