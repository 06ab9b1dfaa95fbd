//! Converts core modules that are components in all but their encoding.
//!
//! Older Spin templates build for `wasm32-wasip1`. The module implements a WIT world, which a custom section
//! describes, and Spin wraps it with the WASI preview 1 adapter when it loads it.

use wasi_preview1_component_adapter_provider::{
    WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME as ADAPTER_NAME, WASI_SNAPSHOT_PREVIEW1_REACTOR_ADAPTER as ADAPTER,
};
use wit_component::ComponentEncoder;

use crate::{Format, Interface};

/// Returns whether a binary is a core module that implements a WASI HTTP handler.
pub fn is_handler_module(interface: &Interface) -> bool {
    let is_handler = |export: &String| export.starts_with("wasi:http/") && export.ends_with("#handle");
    interface.format == Format::Module && interface.exports.iter().any(is_handler)
}

/// Returns the interface of the component that a handler module becomes, without the imports of the adapter.
pub fn component_interface(module: &Interface) -> Interface {
    let interfaces = |names: &[String], separator: &str| {
        let names = names.iter().filter_map(|name| Some(name.split_once(separator)?.0));
        // Names in brackets are intrinsics of the canonical ABI.
        let names = names.filter(|name| name.contains(':') && !name.starts_with('[') && !name.starts_with("cabi_"));
        names.map(str::to_owned).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    };
    let (imports, exports) = (interfaces(&module.imports, "::"), interfaces(&module.exports, "#"));
    Interface { format: Format::Component, imports, exports }
}

/// Wraps a handler module as a component. The input is untrusted, so only the compiler child calls this.
pub fn componentize(module: &[u8]) -> Result<Vec<u8>, String> {
    let encode = || ComponentEncoder::default().module(module)?.adapter(ADAPTER_NAME, ADAPTER)?.encode();
    encode().map_err(|error| format!("failed to convert the module to a component: {error:#}"))
}
