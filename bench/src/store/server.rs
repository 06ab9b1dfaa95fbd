//! A standalone Coracle store behind its etcd endpoint, without the rest of the server.

use std::{fs, path::Path, sync::Arc};

use component_base::{OsEntropy, Tasks};
use etcd::{EtcdServer, MemberStatus, SingleMember};
use raft::{GuardOptions, NoPeers, Options, RaftStore, Server};
use tokio::net::TcpListener;

use crate::error::BenchError;

/// Serves the store in `dir`, using the certificates there, until the process is killed. Prints the port on stdout.
#[expect(clippy::print_stdout, reason = "the parent process reads the port from stdout")]
pub async fn serve(dir: &Path) -> Result<(), BenchError> {
    let other = |error: &dyn std::error::Error| BenchError::Other(error.to_string());
    let read = |name: &str| fs::read_to_string(dir.join(name)).map_err(BenchError::file(dir.join(name)));
    let tls = etcd::server_config(&read("cert")?, &read("key")?, &read("ca")?).map_err(|error| other(&error))?;
    let server = Server { name: "coracle".to_owned(), ..Server::default() };
    let options = Options {
        id: 1,
        cluster: "bench".to_owned(),
        server,
        connect: Arc::new(NoPeers),
        bootstrap: true,
        promotes_learners: true,
        guard: GuardOptions::default(),
    };
    let store = RaftStore::open(&dir.join("coracle"), options).await.map_err(|error| other(&error))?;
    let listener = TcpListener::bind("127.0.0.1:0").await.map_err(BenchError::file("127.0.0.1"))?;
    let port = listener.local_addr().map_err(BenchError::file("127.0.0.1"))?.port();

    let status = {
        let store = store.clone();
        move || {
            let progress = store.progress();
            let id = store.id();
            let term = progress.term;
            let index = progress.committed;
            let applied = progress.applied;
            MemberStatus { cluster: 1, id, leader: id, term, index, applied }
        }
    };
    let members = Arc::new(SingleMember::new("coracle", &format!("https://127.0.0.1:{port}"), status));
    let keyspace = store.keyspace().clone();
    let tasks = Tasks::new();
    let service = EtcdServer::new(Arc::new(store), keyspace, members, Arc::new(OsEntropy), &[], tasks.clone());
    println!("{port}");
    etcd::serve(listener, tls, service, tasks).await;
    Ok(())
}
