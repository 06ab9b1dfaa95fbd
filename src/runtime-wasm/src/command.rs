//! Runs a WASI command to completion.

use crate::{
    environment::Environment,
    instance::{InstanceOptions, InstanceState, ModuleState},
    loader::CommandPre,
};
use wasmtime_wasi::I32Exit;

/// Instantiates and runs `command` under the container's CPU quota, and returns its exit code. Dropping the future kills it.
pub(crate) async fn run(
    command: &CommandPre,
    environment: &Environment,
    options: InstanceOptions,
) -> wasmtime::Result<i32> {
    match environment.container.cpu.run(call(command, environment, options)).await {
        Ok(Ok(())) => Ok(0),
        Ok(Err(())) => Ok(1),
        Err(error) => error.downcast().map(|I32Exit(code)| code),
    }
}

async fn call(
    command: &CommandPre,
    environment: &Environment,
    options: InstanceOptions,
) -> wasmtime::Result<Result<(), ()>> {
    match command {
        CommandPre::P1(pre) => {
            let mut store = ModuleState::new_store(environment, options)?;
            let instance = pre.instantiate_async(&mut store).await?;
            let start = instance.get_typed_func::<(), ()>(&mut store, "_start")?;
            start.call_async(&mut store, ()).await.map(Ok)
        }
        CommandPre::P2(pre) => {
            let mut store = InstanceState::new_store(environment, options)?;
            let command = pre.instantiate_async(&mut store).await?;
            command.wasi_cli_run().call_run(&mut store).await
        }
        CommandPre::P3(pre) => {
            let mut store = InstanceState::new_store(environment, options)?;
            let command = pre.instantiate_async(&mut store).await?;
            store.run_concurrent(async |accessor| command.wasi_cli_run().call_run(accessor).await).await?
        }
    }
}
