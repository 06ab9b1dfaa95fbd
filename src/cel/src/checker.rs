//! The type checker.

use std::{collections::HashMap, sync::Arc};

use crate::{
    ast::{Call, Comprehension, Expr, Field, Kind, TypeInfo, operators},
    env::{Environment, Extension},
    error::Issue,
    functions::{self, Function},
    library::{lists, regex},
    parser::is_identifier,
    schema::escape,
    types::Type,
    unify::{Substitutions, most_general},
    value::Value,
};

/// Maximum number of literal patterns in an expression that compile to up to 10 MiB each.
const LARGE_PATTERNS_MAX: usize = 16;

/// Type-checks an expression, and resolves qualified names of variables, functions and types in place.
///
/// # Errors
/// Returns all issues, in source order.
pub(crate) fn check(expr: &mut Expr, nodes: u32, env: &Environment) -> Result<TypeInfo, Vec<Issue>> {
    let nodes = nodes as usize;
    let type_info = TypeInfo { types: vec![None; nodes], overloads: vec![Vec::new(); nodes] };
    let mut checker = Checker {
        env,
        type_info,
        substitutions: Substitutions::default(),
        locals: HashMap::new(),
        issues: Vec::new(),
        format_depth: 0,
        large_patterns: 0,
    };
    checker.check(expr);

    let Checker { mut type_info, substitutions, mut issues, large_patterns, .. } = checker;
    for ty in type_info.types.iter_mut().flatten() {
        *ty = substitutions.resolve(ty, true);
    }
    if substitutions.is_exhausted() || large_patterns > LARGE_PATTERNS_MAX {
        return Err(vec![Issue::too_complex()]);
    }

    issues.sort_by_key(|issue| issue.offset);
    if issues.is_empty() { Ok(type_info) } else { Err(issues) }
}

struct Checker<'e> {
    env: &'e Environment,
    type_info: TypeInfo,
    substitutions: Substitutions,
    locals: HashMap<Arc<str>, Vec<Type>>,
    issues: Vec<Issue>,
    /// The number of enclosing calls of `format`, whose list and map literals may mix types.
    format_depth: usize,
    large_patterns: usize,
}

impl Checker<'_> {
    fn report(&mut self, offset: u32, message: impl Into<String>) {
        self.issues.push(Issue::new(offset as usize, message.into()));
    }

    fn report_undeclared(&mut self, offset: u32, name: &str) -> Type {
        self.report(offset, format!("undeclared reference to '{name}' (in container '')"));
        Type::Error
    }

    fn report_mismatch(&mut self, offset: u32, expected: &Type, actual: &Type) {
        let (expected, actual) =
            (self.substitutions.resolve(expected, false), self.substitutions.resolve(actual, false));
        self.report(offset, format!("expected type '{expected}' but found '{actual}'"));
    }

    fn declare(&mut self, name: &Arc<str>, ty: Type) {
        self.locals.entry(name.clone()).or_default().push(ty);
    }

    fn undeclare(&mut self, name: &Arc<str>) {
        if let Some(types) = self.locals.get_mut(name) {
            types.pop();
        }
    }

    /// Checks a node and records its type.
    fn check(&mut self, expr: &mut Expr) -> Type {
        let ty = self.infer(expr);
        if let Some(slot) = self.type_info.types.get_mut(expr.id as usize) {
            *slot = Some(ty.clone());
        }
        ty
    }

    fn infer(&mut self, expr: &mut Expr) -> Type {
        let offset = expr.offset;
        match &mut expr.kind {
            Kind::Literal(value) => value.type_of(),
            Kind::Ident(name) => match self.lookup(name) {
                Some(Binding::Variable(ty)) => ty,
                Some(Binding::Type(ty)) => {
                    expr.kind = Kind::Literal(Value::Type(ty.clone()));
                    Type::Type(Arc::new(ty))
                }
                None => {
                    let name = name.clone();
                    self.report_undeclared(offset, &name)
                }
            },
            Kind::Select { .. } => self.select(expr),
            Kind::Call(call) => {
                let is_format = usize::from(&*call.function == "format");
                self.format_depth += is_format;
                let ty = self.call(expr);
                self.format_depth -= is_format;
                ty
            }
            Kind::List(elements) => {
                let mut joined = None;
                for (element, optional) in elements {
                    let mut ty = self.check(element);
                    if *optional {
                        ty = self.unwrap_optional(element.offset, ty);
                    }
                    joined = Some(self.join(element.offset, joined, ty));
                }
                let element = joined.unwrap_or_else(|| self.substitutions.fresh());
                Type::list(element)
            }
            Kind::Map(entries) => {
                let (mut keys, mut values) = (None, None);
                for entry in entries {
                    let ty = self.check(&mut entry.key);
                    keys = Some(self.join(entry.key.offset, keys, ty));
                    let mut ty = self.check(&mut entry.value);
                    if entry.optional {
                        ty = self.unwrap_optional(entry.value.offset, ty);
                    }
                    values = Some(self.join(entry.value.offset, values, ty));
                }

                let keys = keys.unwrap_or_else(|| self.substitutions.fresh());
                let values = values.unwrap_or_else(|| self.substitutions.fresh());
                Type::map(keys, values)
            }
            Kind::Struct { name, fields } => {
                let name = name.clone();
                self.message(offset, &name, fields)
            }
            Kind::Comprehension(comprehension) => self.comprehension(comprehension),
        }
    }

    fn lookup(&self, name: &str) -> Option<Binding> {
        if let Some(ty) = self.locals.get(name).and_then(|types| types.last()) {
            return Some(Binding::Variable(ty.clone()));
        }
        let global = name.strip_prefix('.').unwrap_or(name);
        if let Some(ty) = self.env.variables.get(global) {
            return Some(Binding::Variable(ty.clone()));
        }
        self.env.type_named(global).filter(|_| self.env.message(global).is_none()).map(Binding::Type)
    }

    /// Returns the qualified name if the expression is only `a.b.c`.
    fn qualified_name(expr: &Expr) -> Option<String> {
        match &expr.kind {
            Kind::Ident(name) => Some(name.to_string()),
            Kind::Select { operand, field, test: false } => Some(format!("{}.{field}", Self::qualified_name(operand)?)),
            _ => None,
        }
    }

    fn select(&mut self, expr: &mut Expr) -> Type {
        if let Some(name) = Self::qualified_name(expr)
            && let Some(ty) = self.env.variables.get(&name).cloned()
        {
            expr.kind = Kind::Ident(name.into());
            return ty;
        }

        if let Some(name) = Self::qualified_name(expr)
            && let Some(ty) = self.env.type_named(&name).filter(|_| self.env.message(&name).is_none())
        {
            expr.kind = Kind::Literal(Value::Type(ty.clone()));
            return Type::Type(Arc::new(ty));
        }

        let Kind::Select { operand, field, test } = &mut expr.kind else { return Type::Error };
        let ty = self.field(expr.offset, operand, field, false);
        if *test { Type::Bool } else { self.substitutions.resolve(&ty, false) }
    }

    /// Checks a field selection. A reserved word such as `namespace` is replaced with its escaped name.
    fn field(&mut self, offset: u32, operand: &mut Expr, field: &mut Arc<str>, optional: bool) -> Type {
        let ty = self.check(operand);
        let ty = self.substitutions.resolve(&ty, false);
        let (target, is_optional) = match ty.optional_inner() {
            Some(inner) => (inner.clone(), true),
            None => (ty, false),
        };

        if let Type::Struct(inner) = &target
            && !is_identifier(field)
            && inner.fields.contains_key(&escape(field))
        {
            *field = escape(field).into();
        }

        let field_type = match &target {
            Type::Map(_, value) => (**value).clone(),
            Type::Struct(inner) => match inner.fields.get(&**field) {
                Some(ty) => ty.clone(),
                None if inner.open => Type::Dyn,
                None => {
                    self.report(offset, format!("undefined field '{field}'"));
                    Type::Error
                }
            },
            Type::Param(_) => {
                self.substitutions.assign(&Type::Dyn, &target);
                Type::Dyn
            }
            Type::Dyn | Type::Error => Type::Dyn,
            other => {
                self.report(offset, format!("type '{other}' does not support field selection"));
                Type::Dyn
            }
        };
        if is_optional || optional { Type::optional(field_type) } else { field_type }
    }

    fn unwrap_optional(&mut self, offset: u32, ty: Type) -> Type {
        let ty = self.substitutions.resolve(&ty, false);
        match ty.optional_inner() {
            Some(inner) => inner.clone(),
            None => {
                if !ty.is_dyn() {
                    self.report_mismatch(offset, &Type::optional(ty.clone()), &ty);
                }
                ty
            }
        }
    }

    /// Unifies the type of the next element of a list or map literal with that of the earlier ones.
    fn join(&mut self, offset: u32, previous: Option<Type>, ty: Type) -> Type {
        let Some(previous) = previous else { return ty };
        if self.substitutions.assign(&previous, &ty) {
            return most_general(&previous, &ty);
        }
        if self.format_depth > 0 {
            return Type::Dyn;
        }
        self.report_mismatch(offset, &previous, &ty);
        Type::Error
    }

    fn function(&self, name: &str) -> Option<&'static Function> {
        let function = functions::find(name.strip_prefix('.').unwrap_or(name))?;
        let is_enabled = match function.name {
            "includes" => self.env.has(Extension::Devices),
            "jsonpatch.escapeKey" => self.env.has(Extension::Mutation),
            _ => true,
        };
        is_enabled.then_some(function)
    }

    fn call(&mut self, expr: &mut Expr) -> Type {
        let (id, offset) = (expr.id, expr.offset);
        let Kind::Call(call) = &mut expr.kind else { return Type::Error };
        if &*call.function == operators::OPTIONAL_SELECT {
            return self.optional_select(id, offset, call);
        }

        let mut types: Vec<Type> = call.args.iter_mut().map(|arg| self.check(arg)).collect();
        let Some(target) = &mut call.target else {
            let Some(function) = self.function(&call.function) else {
                return self.report_undeclared(offset, &call.function.clone());
            };
            return self.resolve(id, offset, call, function, &types);
        };

        // `a.b.f()` may be a call of the namespaced function `a.b.f`.
        if let Some(prefix) = Self::qualified_name(target)
            && let Some(function) = self.function(&format!("{prefix}.{}", call.function))
        {
            call.target = None;
            return self.resolve(id, offset, call, function, &types);
        }

        types.insert(0, self.check(target));
        let Some(function) = self.function(&call.function) else {
            return self.report_undeclared(offset, &call.function.clone());
        };
        self.resolve(id, offset, call, function, &types)
    }

    fn optional_select(&mut self, id: u32, offset: u32, call: &mut Call) -> Type {
        call.run = functions::find(operators::OPTIONAL_SELECT);
        self.type_info.overloads[id as usize] = vec![0];
        let [operand, field] = call.args.as_mut_slice() else { return Type::Error };
        self.check(field);
        let Kind::Literal(Value::String(name)) = &mut field.kind else { return Type::Error };
        let ty = self.field(offset, operand, name, true);
        self.substitutions.resolve(&ty, false)
    }

    fn resolve(&mut self, id: u32, offset: u32, call: &mut Call, function: &'static Function, types: &[Type]) -> Type {
        call.run = Some(function);
        call.function = function.name.into();
        let is_method = call.target.is_some();

        if matches!(function.name, operators::AND | operators::OR) {
            let mut is_valid = true;
            for (arg, ty) in call.args.iter().zip(types) {
                if !self.substitutions.assign(ty, &Type::Bool) {
                    self.report_mismatch(arg.offset, &Type::Bool, ty);
                    is_valid = false;
                }
            }
            self.type_info.overloads[id as usize] = vec![0];
            return if is_valid { Type::Bool } else { Type::Error };
        }

        let mut result: Option<Type> = None;
        for (index, overload) in function.overloads.iter().enumerate() {
            if overload.is_method != is_method {
                continue;
            }

            let type_vars: Vec<Type> = (0..overload.type_param_count).map(|_| self.substitutions.fresh()).collect();
            let params: Vec<Type> = overload.params.iter().map(|param| instantiate(param, &type_vars)).collect();
            if !self.substitutions.assign_all(types, &params) {
                continue;
            }

            self.type_info.overloads[id as usize].push(index);
            let result_type = self.substitutions.resolve(&instantiate(&overload.result, &type_vars), false);
            result = Some(match result {
                None => result_type,
                Some(previous) if !previous.is_dyn() && !result_type.is_exactly(&previous) => Type::Dyn,
                Some(previous) => previous,
            });
        }

        if let Some(result) = &result {
            self.specialize(call, result);
        }
        result.unwrap_or_else(|| {
            let mut names: Vec<String> =
                types.iter().map(|ty| self.substitutions.resolve(ty, true).to_string()).collect();
            let object = if is_method { format!("{}.", names.remove(0)) } else { String::new() };
            let signature = format!("{object}({})", names.join(", "));
            self.report(offset, format!("found no matching overload for '{}' applied to '{signature}'", function.name));
            Type::Error
        })
    }

    /// Gives a call what the evaluator would otherwise lack or compute each time.
    fn specialize(&mut self, call: &mut Call, result: &Type) {
        if &*call.function == "sum" {
            call.args.push(Expr { id: 0, offset: 0, kind: Kind::Literal(lists::zero(result)) });
        }

        let pattern = call.args.get(usize::from(call.target.is_none())).map(|pattern| &pattern.kind);
        if regex::takes_pattern(&call.function)
            && self.large_patterns <= LARGE_PATTERNS_MAX
            && let Some(Kind::Literal(Value::String(pattern))) = pattern
        {
            let compiled = regex::compile(pattern).ok();
            self.large_patterns += usize::from(compiled.as_ref().is_none_or(|(_, is_large)| *is_large));
            call.regex = compiled.map(|(regex, _)| Box::new(regex));
        }
    }

    fn message(&mut self, offset: u32, name: &str, fields: &mut [Field]) -> Type {
        let ty = match self.env.message(name.strip_prefix('.').unwrap_or(name)) {
            Some(ty) => ty,
            None if self.env.type_named(name).is_some() => {
                self.report(offset, format!("'{name}' is not a message type"));
                Type::Error
            }
            None => return self.report_undeclared(offset, name),
        };

        for field in fields {
            let mut actual = self.check(&mut field.value);
            let expected = match &ty {
                Type::Struct(inner) => match inner.fields.get(&*field.name) {
                    Some(ty) => ty.clone(),
                    None if inner.open => Type::Dyn,
                    None => {
                        self.report(field.offset, format!("undefined field '{}'", field.name));
                        Type::Error
                    }
                },
                _ => Type::Error,
            };

            if field.optional {
                actual = self.unwrap_optional(field.value.offset, actual);
            }

            if !self.substitutions.assign(&expected, &actual) {
                let actual = self.substitutions.resolve(&actual, false);
                let name = &field.name;
                self.report(
                    field.offset,
                    format!("expected type of field '{name}' is '{expected}' but provided type is '{actual}'"),
                );
            }
        }

        ty
    }

    fn comprehension(&mut self, comprehension: &mut Comprehension) -> Type {
        let range = self.check(&mut comprehension.range);
        let accumulator = self.check(&mut comprehension.init);
        let range = self.substitutions.resolve(&range, false);
        let (first, second) = match &range {
            Type::List(inner) if comprehension.second.is_some() => (Type::Int, (**inner).clone()),
            Type::List(inner) => ((**inner).clone(), Type::Dyn),
            Type::Map(key, value) => ((**key).clone(), (**value).clone()),
            Type::Dyn | Type::Error | Type::Param(_) => {
                self.substitutions.assign(&Type::Dyn, &range);
                (Type::Dyn, Type::Dyn)
            }
            other => {
                let message = format!(
                    "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                self.report(comprehension.range.offset, message);
                (Type::Error, Type::Error)
            }
        };

        self.declare(&comprehension.accumulator, accumulator.clone());
        self.declare(&comprehension.var, first);
        if let Some(name) = &comprehension.second {
            self.declare(name, second);
        }

        let condition = self.check(&mut comprehension.condition);
        self.expect_type(comprehension.condition.offset, &Type::Bool, &condition);
        let step = self.check(&mut comprehension.step);
        self.expect_type(comprehension.step.offset, &accumulator, &step);
        self.undeclare(&comprehension.var);
        if let Some(name) = &comprehension.second {
            self.undeclare(name);
        }

        let result = self.check(&mut comprehension.result);
        self.undeclare(&comprehension.accumulator);
        self.substitutions.resolve(&result, false)
    }

    fn expect_type(&mut self, offset: u32, expected: &Type, actual: &Type) {
        if !self.substitutions.assign(expected, actual) {
            self.report_mismatch(offset, expected, actual);
        }
    }
}

enum Binding {
    Variable(Type),
    Type(Type),
}

/// Replaces the type parameters in a signature's type with fresh type variables.
fn instantiate(ty: &Type, type_vars: &[Type]) -> Type {
    match ty {
        Type::Param(number) => type_vars.get(*number as usize).cloned().unwrap_or(Type::Dyn),
        Type::List(inner) => Type::list(instantiate(inner, type_vars)),
        Type::Type(inner) => Type::Type(Arc::new(instantiate(inner, type_vars))),
        Type::Map(key, value) => Type::map(instantiate(key, type_vars), instantiate(value, type_vars)),
        Type::Opaque(name, params) if !params.is_empty() => {
            Type::Opaque(name.clone(), params.iter().map(|inner| instantiate(inner, type_vars)).collect())
        }
        other => other.clone(),
    }
}
