//! `wasi:filesystem` of October 2023, which had permissions and locks. No host implemented them.

use wasmtime::{
    StoreContextMut,
    component::{ComponentType, Lift, LinkerInstance, Resource, flags},
};
use wasmtime_wasi::{
    filesystem::Descriptor,
    p2::bindings::filesystem::types::{DescriptorFlags, ErrorCode, OpenFlags, PathFlags},
};

use super::{function, split_trap};
use crate::CompatView;

type Fd = Resource<Descriptor>;

const UNSUPPORTED: Result<(), ErrorCode> = Err(ErrorCode::Unsupported);

flags! {
    Modes {
        #[component(name = "readable")]
        const READABLE;
        #[component(name = "writable")]
        const WRITABLE;
        #[component(name = "executable")]
        const EXECUTABLE;
    }
}

#[derive(ComponentType, Lift)]
#[component(variant)]
enum AccessType {
    #[component(name = "access")]
    Access(#[expect(dead_code, reason = "only its type is checked")] Modes),
    #[component(name = "exists")]
    Exists,
}

pub(super) fn define<T: CompatView>(types: &mut LinkerInstance<'_, T>) -> wasmtime::Result<()> {
    type OpenAt = (Fd, PathFlags, String, OpenFlags, DescriptorFlags, Modes);
    types.func_wrap_async("[method]descriptor.open-at", |mut store: StoreContextMut<'_, T>, params: OpenAt| {
        Box::new(async move {
            let (dir, path_flags, path, open_flags, flags, _modes) = params;
            let opened = store.data_mut().open_at((dir, path_flags, path, open_flags, flags)).await;
            Ok((split_trap(opened, |error| error.downcast())?,))
        })
    })?;

    function(types, "[method]descriptor.access-at", |_, _: (Fd, PathFlags, String, AccessType)| Ok(UNSUPPORTED))?;
    for name in ["change-file-permissions-at", "change-directory-permissions-at"] {
        function(types, &format!("[method]descriptor.{name}"), |_, _: (Fd, PathFlags, String, Modes)| Ok(UNSUPPORTED))?;
    }
    for name in ["lock-shared", "lock-exclusive", "try-lock-shared", "try-lock-exclusive", "unlock"] {
        function(types, &format!("[method]descriptor.{name}"), |_, _: (Fd,)| Ok(UNSUPPORTED))?;
    }
    Ok(())
}
