//! The subcommands that the full binary and the client binary share.

use std::sync::OnceLock;

use clap::Subcommand;
use cli_base::output::print_line;
use rollout::database::Catalog;

use crate::{
    ClientError, RestoreOptions,
    apps::{Apps, Scope},
    channel,
    dashboard::Dashboard,
    dead_letters, files,
    init::Init,
    kv,
    local_ca::LocalCa,
    migrations,
    new::New,
    publish::Publish,
    run::{Deploy, Run},
    secret, site, sql,
    task::Task,
    token,
};

/// The subcommands for projects, apps and their data.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a project from a template
    New(New),
    /// Write a coracle.toml for an existing project
    Init(Init),
    /// Build and deploy a Wasm app, print its URL and follow its logs. The full binary starts a local cluster if none is configured
    Run(Box<Run>),
    /// Build and deploy an app, print its URL and exit once it is ready
    Deploy(Box<Deploy>),
    /// The verbs of an app
    #[command(flatten)]
    Apps(Apps),
    /// Run a command once, with an app's image, secrets and data
    Task(Task),
    /// Set, list and delete an app's secrets
    #[command(subcommand)]
    Secret(secret::Command),
    /// List, keep or delete the files that an app has written outside its volumes
    #[command(subcommand)]
    Files(files::Command),
    /// Read, write, export and import a key-value store. Without a subcommand, opens a prompt
    Kv(kv::Kv),
    /// Query, export and import a replicated SQLite database. Without SQL, opens a prompt
    Sql(sql::Sql),
    /// List an app's SQLite migrations, or restore the state before the last ones
    #[command(subcommand)]
    Migrations(migrations::Command),
    /// List, retry and purge the messages whose handler has failed
    #[command(subcommand)]
    DeadLetters(dead_letters::Command),
    /// Send a message to the WebSockets and streams that an app has subscribed to a topic
    Publish(Publish),
    /// Publish, promote and roll back the versions that a hub's sites follow
    #[command(subcommand)]
    Channel(channel::Command),
    /// Assign channels to a hub's sites, hold them, or reach one with kubectl
    #[command(subcommand)]
    Site(site::Command),
    /// Open the cluster's web dashboard, with the credentials of your kubeconfig
    Dashboard(Dashboard),
    /// Print the certificate of the local CA, which certifies HTTPS hosts that have no other certificate
    LocalCa(LocalCa),
    /// Create, list and delete join tokens
    #[command(subcommand)]
    Token(token::Token),
}

impl Command {
    /// Whether the subcommand or its build tools create files in a project.
    pub fn writes_project_files(&self) -> bool {
        matches!(self, Self::New(_) | Self::Init(_) | Self::Run(_) | Self::Deploy(_))
    }

    /// Runs the subcommand. The caller implements `coracle kv restore` and `coracle sql restore`.
    pub async fn run<E: From<ClientError>>(
        self,
        restore_store: impl AsyncFnOnce(&kv::Store, &Scope, &RestoreOptions) -> Result<(), E>,
        restore_database: impl AsyncFnOnce(&Catalog, &Scope, &str, &RestoreOptions) -> Result<(), E>,
    ) -> Result<(), E> {
        match self {
            Self::New(command) => command.run()?,
            Self::Init(command) => command.run().await?,
            Self::Run(command) => Box::pin(command.run()).await?,
            Self::Deploy(command) => Box::pin(command.run()).await?,
            Self::Apps(command) => Box::pin(command.run()).await?,
            Self::Task(command) => Box::pin(command.run()).await?,
            Self::Secret(command) => Box::pin(command.run()).await?,
            Self::Files(command) => Box::pin(command.run()).await?,
            Self::Kv(command) => Box::pin(command.run(restore_store)).await?,
            Self::Sql(command) => Box::pin(command.run(restore_database)).await?,
            Self::Migrations(command) => Box::pin(command.run()).await?,
            Self::DeadLetters(command) => Box::pin(command.run()).await?,
            Self::Publish(command) => Box::pin(command.run()).await?,
            Self::Channel(command) => Box::pin(command.run()).await?,
            Self::Site(command) => Box::pin(command.run()).await?,
            Self::Dashboard(command) => Box::pin(command.run()).await?,
            Self::LocalCa(command) => Box::pin(command.run()).await?,
            Self::Token(command) => Box::pin(command.run()).await?,
        }
        Ok(())
    }
}

/// The subcommands that describe the binary.
#[derive(Debug, Subcommand)]
pub enum About {
    /// Print the version, and the commit from which the binary was built
    Version {
        /// Output format. Defaults to plain text
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
}

/// The binary sets this, so that a new commit recompiles no library.
static COMMIT: OnceLock<&str> = OnceLock::new();

impl About {
    /// Sets the commit that `coracle version` prints, if the build has recorded one.
    pub fn set_commit(commit: Option<&'static str>) {
        if let Some(commit) = commit.filter(|commit| !commit.is_empty()) {
            COMMIT.get_or_init(|| commit);
        }
    }

    /// Runs the subcommand. `root` builds the binary's command line.
    pub fn run(self, root: fn() -> clap::Command) {
        use apimachinery::VERSION;

        let commit = COMMIT.get().copied();
        match self {
            Self::Version { output: Some(_) } => {
                print_line(&serde_json::json!({"version": VERSION, "commit": commit}).to_string());
            }
            Self::Version { output: None } => {
                print_line(&format!("coracle {VERSION} (commit {})", commit.unwrap_or("unknown")));
            }
            Self::Completion { shell } => {
                clap_complete::generate(shell, &mut root(), "coracle", &mut std::io::stdout())
            }
        }
    }
}
