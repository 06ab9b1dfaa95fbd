//! The membership interface that the embedding server provides.

use storage::StoreError;

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member ID.
    pub id: u64,
    /// The member's name. It is empty until the member has published it.
    pub name: String,
    /// The URLs for Raft peers.
    pub peer_urls: Vec<String>,
    /// The URLs for clients of this API.
    pub client_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    pub learner: bool,
}

/// The local member's Raft status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberStatus {
    /// The cluster ID.
    pub cluster: u64,
    /// The local member ID.
    pub id: u64,
    /// The leader's ID, or 0 if it is unknown.
    pub leader: u64,
    /// The current Raft term.
    pub term: u64,
    /// The last index known to be committed.
    pub index: u64,
    /// The last index applied locally.
    pub applied: u64,
}

/// An error from a membership operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MemberError {
    /// The member does not exist.
    #[error("member not found")]
    NotFound,
    /// The member is already a voter.
    #[error("the member is already a voter")]
    NotLearner,
    /// The learner has not caught up.
    #[error("the learner has not caught up with the leader")]
    NotReady,
    /// This member is not the leader.
    #[error("this server is not the leader")]
    NotLeader,
    /// The change would lose the quorum or violates another rule.
    #[error("{0}")]
    Rejected(String),
    /// The store failed or is unavailable.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Access to the cluster's membership.
#[tonic::async_trait]
pub trait Members: Send + Sync + 'static {
    /// Returns the local member's current status.
    fn status(&self) -> MemberStatus;

    /// Lists all members. With `linearizable`, the list is as current as the leader's.
    async fn list(&self, linearizable: bool) -> Result<Vec<Member>, MemberError>;

    /// Adds a member that is reachable at `peer_urls`.
    async fn add(&self, peer_urls: Vec<String>, learner: bool) -> Result<Member, MemberError>;

    /// Removes a member permanently.
    async fn remove(&self, id: u64) -> Result<(), MemberError>;

    /// Changes a member's peer URLs.
    async fn update(&self, id: u64, peer_urls: Vec<String>) -> Result<(), MemberError>;

    /// Promotes a learner to a voter.
    async fn promote(&self, id: u64) -> Result<(), MemberError>;

    /// Transfers leadership to member `id`.
    async fn transfer_leader(&self, id: u64) -> Result<(), MemberError>;

    /// Returns the local member's health errors. It is healthy if there are none.
    fn health_errors(&self) -> Vec<String>;
}

/// A [`Members`] implementation for a fixed single-member cluster.
pub struct SingleMember<F> {
    member: Member,
    status: F,
}

impl<F: Fn() -> MemberStatus + Send + Sync + 'static> SingleMember<F> {
    /// Creates the member with its client URL and a callback that returns its status.
    pub fn new(name: &str, client_url: &str, status: F) -> Self {
        let member = Member {
            id: status().id,
            name: name.to_owned(),
            peer_urls: Vec::new(),
            client_urls: vec![client_url.to_owned()],
            learner: false,
        };
        Self { member, status }
    }

    fn check_exists(&self, id: u64) -> Result<(), MemberError> {
        if id == self.member.id { Ok(()) } else { Err(MemberError::NotFound) }
    }
}

#[tonic::async_trait]
impl<F: Fn() -> MemberStatus + Send + Sync + 'static> Members for SingleMember<F> {
    fn status(&self) -> MemberStatus {
        (self.status)()
    }

    async fn list(&self, _: bool) -> Result<Vec<Member>, MemberError> {
        Ok(vec![self.member.clone()])
    }

    async fn add(&self, _: Vec<String>, _: bool) -> Result<Member, MemberError> {
        Err(MemberError::Rejected("this server runs as a fixed single-member cluster".to_owned()))
    }

    async fn remove(&self, id: u64) -> Result<(), MemberError> {
        self.check_exists(id)?;
        Err(MemberError::Rejected("the last member cannot be removed".to_owned()))
    }

    async fn update(&self, id: u64, _: Vec<String>) -> Result<(), MemberError> {
        self.check_exists(id)?;
        Err(MemberError::Rejected("this server runs as a fixed single-member cluster".to_owned()))
    }

    async fn promote(&self, id: u64) -> Result<(), MemberError> {
        self.check_exists(id)?;
        Err(MemberError::NotLearner)
    }

    async fn transfer_leader(&self, id: u64) -> Result<(), MemberError> {
        // As in etcd, a transfer to the current leader is a no-op.
        self.check_exists(id)
    }

    fn health_errors(&self) -> Vec<String> {
        Vec::new()
    }
}
