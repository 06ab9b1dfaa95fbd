//! Type unification: assignability, and inference of type variables.

use std::{cell::Cell, sync::Arc};

use crate::types::Type;

/// Maximum number of composite types and variables that one operation visits. Inferred types can grow exponentially.
const OPERATION_STEPS_MAX: u32 = 1000;
/// The same for all operations on an expression.
const TOTAL_STEPS_MAX: u32 = 2_000_000;

/// The current bindings of the type variables.
#[derive(Debug, Default)]
pub(crate) struct Substitutions {
    bindings: Vec<Option<Type>>,
    /// Previous bindings, for undoing a failed unification.
    trail: Vec<(u32, Option<Type>)>,
    operation_steps: Cell<u32>,
    total_steps: Cell<u32>,
}

impl Substitutions {
    /// Whether a limit was reached, after which all results are meaningless.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.total_steps.get() > TOTAL_STEPS_MAX
    }

    /// Counts a visit of `ty`, and returns whether it is within the limits.
    fn visit(&self, ty: &Type) -> bool {
        if matches!(ty, Type::List(_) | Type::Map(..) | Type::Type(_) | Type::Opaque(..) | Type::Param(_)) {
            self.operation_steps.update(|steps| steps + 1);
            let is_too_large = self.operation_steps.get() > OPERATION_STEPS_MAX;
            self.total_steps.update(|steps| if is_too_large { u32::MAX } else { steps.saturating_add(1) });
        }
        !self.is_exhausted()
    }

    /// Creates an unbound type variable.
    pub(crate) fn fresh(&mut self) -> Type {
        let number = u32::try_from(self.bindings.len()).unwrap_or(u32::MAX);
        self.bindings.push(None);
        Type::Param(number)
    }

    fn find(&self, ty: &Type) -> Option<Type> {
        match ty {
            Type::Param(number) => self.bindings.get(*number as usize).cloned().flatten(),
            _ => None,
        }
    }

    fn set(&mut self, param: &Type, ty: Type) {
        if let Type::Param(number) = param
            && let Some(slot) = self.bindings.get_mut(*number as usize)
        {
            self.trail.push((*number, slot.replace(ty)));
        }
    }

    fn attempt(&mut self, unify_types: impl FnOnce(&mut Self) -> bool) -> bool {
        self.operation_steps.set(0);
        let mark = self.trail.len();
        let succeeded = unify_types(self);
        while !succeeded && self.trail.len() > mark {
            if let Some((number, previous)) = self.trail.pop() {
                self.bindings[number as usize] = previous;
            }
        }
        succeeded
    }

    /// Whether the two types unify. On success, keeps the resulting bindings.
    pub(crate) fn assign(&mut self, one: &Type, other: &Type) -> bool {
        self.attempt(|substitutions| substitutions.is_assignable(one, other))
    }

    /// Unifies the types pairwise. Keeps the bindings only if all pairs succeed.
    pub(crate) fn assign_all(&mut self, lefts: &[Type], others: &[Type]) -> bool {
        lefts.len() == others.len()
            && self.attempt(|substitutions| {
                lefts.iter().zip(others).all(|(one, other)| substitutions.is_assignable(one, other))
            })
    }

    fn is_assignable(&mut self, one: &Type, other: &Type) -> bool {
        if !self.visit(one) || !self.visit(other) {
            return false;
        }

        if matches!(other, Type::Param(_)) {
            match self.try_bind(one, other) {
                (true, _) => return true,
                (false, true) => return false,
                (false, false) => {}
            }
        }

        if matches!(one, Type::Param(_)) {
            return self.try_bind(other, one).0;
        }
        if one.is_dyn_or_error() || other.is_dyn_or_error() {
            return true;
        }

        let nullable = |ty: &Type| {
            matches!(ty, Type::Null | Type::Opaque(..) | Type::Struct(_) | Type::Duration | Type::Timestamp)
        };
        match (one, other) {
            (Type::Null, other) => nullable(other),
            (one, Type::Null) => nullable(one),
            (Type::Type(_), Type::Type(_)) => true,
            (Type::List(one), Type::List(other)) => self.is_assignable(one, other),
            (Type::Map(key, value), Type::Map(other_key, other_value)) => {
                self.is_assignable(key, other_key) && self.is_assignable(value, other_value)
            }
            (Type::Opaque(one, params), Type::Opaque(other, others)) => {
                one == other
                    && params.len() == others.len()
                    && params.iter().zip(others.iter()).all(|(one, other)| self.is_assignable(one, other))
            }
            (one, other) => one.is_exactly(other),
        }
    }

    /// Tries to bind `param` to `ty`. Returns whether it succeeded, and whether `param` was already bound.
    fn try_bind(&mut self, ty: &Type, param: &Type) -> (bool, bool) {
        if ty.is_exactly(param) {
            return (true, true);
        }

        if let Some(bound) = self.find(param) {
            if ty.is_exactly(&bound) {
                return (true, true);
            }
            if !self.is_assignable(ty, &bound) {
                return (false, true);
            }
            let general = most_general(ty, &bound);
            if self.is_free_of(param, &general) {
                self.set(param, general);
            }
            return (true, true);
        }

        if self.is_free_of(param, ty) {
            self.set(param, ty.clone());
            return (true, false);
        }
        (false, false)
    }

    /// The occurs check: whether `param` does not appear in `within`.
    fn is_free_of(&self, param: &Type, within: &Type) -> bool {
        if param.is_exactly(within) || !self.visit(within) {
            return false;
        }
        match within {
            Type::Param(_) => self.find(within).is_none_or(|bound| self.is_free_of(param, &bound)),
            Type::List(inner) | Type::Type(inner) => self.is_free_of(param, inner),
            Type::Map(key, value) => self.is_free_of(param, key) && self.is_free_of(param, value),
            Type::Opaque(_, params) => params.iter().all(|inner| self.is_free_of(param, inner)),
            _ => true,
        }
    }

    /// Substitutes the bound variables in a type. With `unbound_to_dyn`, the others become `dyn`.
    pub(crate) fn resolve(&self, ty: &Type, unbound_to_dyn: bool) -> Type {
        self.operation_steps.set(0);
        self.substitute(ty, unbound_to_dyn)
    }

    fn substitute(&self, ty: &Type, unbound_to_dyn: bool) -> Type {
        match ty {
            _ if !self.visit(ty) => Type::Error,
            Type::Param(_) => match self.find(ty) {
                Some(bound) => self.substitute(&bound, unbound_to_dyn),
                None if unbound_to_dyn => Type::Dyn,
                None => ty.clone(),
            },
            Type::List(inner) => Type::List(Arc::new(self.substitute(inner, unbound_to_dyn))),
            Type::Type(inner) => Type::Type(Arc::new(self.substitute(inner, unbound_to_dyn))),
            Type::Map(key, value) => Type::Map(
                Arc::new(self.substitute(key, unbound_to_dyn)),
                Arc::new(self.substitute(value, unbound_to_dyn)),
            ),
            Type::Opaque(name, params) if !params.is_empty() => {
                Type::Opaque(name.clone(), params.iter().map(|inner| self.substitute(inner, unbound_to_dyn)).collect())
            }
            other => other.clone(),
        }
    }
}

/// Returns the more general of two types that unify.
pub(crate) fn most_general(one: &Type, other: &Type) -> Type {
    if is_equal_or_more_general(one, other) { one.clone() } else { other.clone() }
}

fn is_equal_or_more_general(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (Type::Dyn | Type::Param(_), _) => true,
        (_, Type::Dyn | Type::Param(_)) => false,
        (Type::List(one), Type::List(other)) => is_equal_or_more_general(one, other),
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            is_equal_or_more_general(key, other_key) && is_equal_or_more_general(value, other_value)
        }
        (Type::Opaque(one, params), Type::Opaque(other, others)) => {
            one == other
                && params.len() == others.len()
                && params.iter().zip(others.iter()).all(|(one, other)| is_equal_or_more_general(one, other))
        }
        (Type::Type(_), Type::Type(_)) => true,
        (one, other) => one.is_exactly(other),
    }
}
