//! Detects servers that still run. A restore or a membership reset would otherwise split the cluster in two.

use std::time::Duration;

use futures::future::join_all;
use raft::Member;
use tokio::{net::TcpStream, time::timeout};

/// Time limit for checking whether another server is still up.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Describes the first of `members` whose peer address accepts connections.
pub async fn find_reachable(members: &[Member]) -> Option<String> {
    join_all(members.iter().map(probe)).await.into_iter().flatten().next()
}

/// Returns a description of `member` if its peer address accepts connections.
async fn probe(member: &Member) -> Option<String> {
    let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(&member.server.peer_address)).await;
    connected.is_ok_and(|connected| connected.is_ok()).then(|| describe(member))
}

/// Describes a member for error messages.
fn describe(member: &Member) -> String {
    format!("server {} ({} at {})", member.id, member.server.name, member.server.peer_address)
}
