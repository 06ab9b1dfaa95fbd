//! The results of functions that a Spin dependency imports without the permission. See [`spin_app::denied_import`].
//!
//! They do not trap, because every language runtime reads the environment and the preopens when it starts.

use wasmtime::component::{Type, Val};

/// The error cases that can express a denial, in order of preference.
const CASES: [&str; 10] = [
    "access-denied",
    "HTTP-request-denied",
    "destination-not-allowed",
    "connection-failed",
    "invalid-input",
    "undefined",
    "other",
    "io",
    "upstream",
    "error",
];
const MESSAGE: &str = "access denied: the dependency does not inherit the component's configuration";

/// Returns an empty or failed value of a function's result type, if it has one.
pub(crate) fn denial(result: &Type) -> Option<Val> {
    let payload = |ty: Option<Type>| match ty {
        Some(ty) => denial(&ty).map(|value| Some(Box::new(value))),
        None => Some(None),
    };

    match result {
        Type::List(_) => Some(Val::List(Vec::new())),
        Type::Option(_) => Some(Val::Option(None)),
        Type::String => Some(Val::String(MESSAGE.to_owned())),
        Type::Result(result) => Some(Val::Result(Err(payload(result.err())?))),
        Type::Enum(error) => {
            let name = CASES.into_iter().find(|name| error.names().any(|case| case == *name))?;
            Some(Val::Enum(name.to_owned()))
        }
        Type::Variant(error) => {
            let case = CASES.into_iter().find_map(|name| error.cases().find(|case| case.name == name))?;
            Some(Val::Variant(case.name.to_owned(), payload(case.ty)?))
        }
        _ => None,
    }
}
