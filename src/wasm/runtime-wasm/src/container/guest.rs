//! Loads a container's entrypoint as the guests that its triggers call.

use std::{cell::OnceCell, slice, sync::Arc};

use images::SpinImage;
use spin_app::{App, COMPONENTS_TO_RETAIN};
use wasm_capabilities::SpinContext;

use super::{
    environment::Environment,
    spec::{ContainerSpec, Entrypoint},
    spin_config,
};
use crate::{
    error::{RuntimeError, SpinComponentError},
    loader::LinkedProgram,
    runtime::RuntimeState,
    trigger::invocation::SharedPool,
};

/// A linked program and the environment of its instances.
pub(crate) struct Guest {
    pub program: Arc<LinkedProgram>,
    pub environment: Arc<Environment>,
    /// Created by the first trigger that reuses instances.
    pub pool: OnceCell<Arc<SharedPool>>,
}

/// The guests of one container.
pub(crate) enum Guests {
    /// A command or a component, which runs in the container's own environment.
    Program(Guest),
    Spin {
        app: Arc<App>,
        /// The application's settings, without those of a component.
        context: Box<SpinContext>,
        /// The container's own environment, which only exec uses.
        environment: Arc<Environment>,
        /// In the order of `app.components`.
        components: Vec<Guest>,
    },
}

impl Guests {
    pub fn load(runtime: Arc<RuntimeState>, spec: &ContainerSpec) -> Result<Self, RuntimeError> {
        match &spec.entrypoint {
            Entrypoint::Program(program) => {
                let program = runtime.loader.load(program)?;
                let environment = Arc::new(Environment::new(runtime, spec, Some(&program))?);
                Ok(Self::Program(Guest { program, environment, pool: OnceCell::new() }))
            }
            Entrypoint::Spin(image) => Self::load_spin(runtime, spec, image),
        }
    }

    fn load_spin(runtime: Arc<RuntimeState>, spec: &ContainerSpec, image: &SpinImage) -> Result<Self, RuntimeError> {
        let environment = Arc::new(Environment::new(runtime, spec, None)?);
        let app = match spec.env.iter().rfind(|(name, _)| name == COMPONENTS_TO_RETAIN) {
            Some((_, list)) => Arc::new(image.app.retain_components(list).map_err(RuntimeError::SpinSelection)?),
            None => image.app.clone(),
        };

        let context = Box::new(SpinContext {
            app_variables: app.variables.iter().map(|(name, it)| (name.clone(), it.default.clone())).collect(),
            runtime_config: spin_config::runtime_config(spec, &environment, &app)?,
            ..SpinContext::default()
        });

        let mut components = Vec::new();
        for (index, manifest) in app.components.iter().enumerate() {
            let load = || -> Result<Guest, SpinComponentError> {
                let content = image.components.get(&manifest.id).ok_or(SpinComponentError::NoCode)?;
                let program = environment.container.runtime.loader.load(&content.program)?;
                let files = content.files.as_deref();
                let dir = spec.dir.join(format!("component-{index}"));
                let mut environment =
                    environment.for_spin_component(spec, &context, manifest, &program, files, &dir)?;
                if app.command() == Some(&manifest.id) {
                    environment.args.extend(spec.args.iter().skip(1).cloned());
                }
                Ok(Guest { program, environment: Arc::new(environment), pool: OnceCell::new() })
            };
            components.push(load().map_err(|source| RuntimeError::SpinComponent { id: manifest.id.clone(), source })?);
        }
        Ok(Self::Spin { app, context, environment, components })
    }

    /// Returns the container's own environment.
    pub fn environment(&self) -> &Arc<Environment> {
        match self {
            Self::Program(Guest { environment, .. }) | Self::Spin { environment, .. } => environment,
        }
    }

    pub fn all(&self) -> &[Guest] {
        match self {
            Self::Program(guest) => slice::from_ref(guest),
            Self::Spin { components, .. } => components,
        }
    }

    /// Returns whether the entrypoint is a command.
    pub fn is_command(&self) -> bool {
        matches!(self, Self::Program(guest) if guest.program.handler().is_none())
    }
}
