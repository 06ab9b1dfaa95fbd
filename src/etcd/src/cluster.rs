//! The `Cluster` service.

use tonic::{Request, Response, Status};

use crate::{
    EtcdServer, Member, error,
    pb::{
        self, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
        MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
        cluster_server::Cluster,
    },
};

impl From<Member> for pb::Member {
    fn from(member: Member) -> Self {
        let Member { id, name, peer_urls, client_urls, learner: is_learner } = member;
        Self { id, name, peer_urls, client_urls, is_learner }
    }
}

#[tonic::async_trait]
impl Cluster for EtcdServer {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let MemberAddRequest { peer_urls, is_learner } = request.into_inner();
        validate_urls(&peer_urls)?;
        let added = self.members.add(peer_urls, is_learner).await.map_err(error::from_member)?;
        let members = self.list_members(true).await?;
        Ok(Response::new(MemberAddResponse { header: self.current_header(), member: Some(added.into()), members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        self.members.remove(request.into_inner().id).await.map_err(error::from_member)?;
        Ok(Response::new(MemberRemoveResponse {
            members: self.list_members(true).await?,
            header: self.current_header(),
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let MemberUpdateRequest { id, peer_urls } = request.into_inner();
        validate_urls(&peer_urls)?;
        self.members.update(id, peer_urls).await.map_err(error::from_member)?;
        Ok(Response::new(MemberUpdateResponse {
            members: self.list_members(true).await?,
            header: self.current_header(),
        }))
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let members = self.list_members(request.into_inner().linearizable).await?;
        Ok(Response::new(MemberListResponse { header: self.current_header(), members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        self.members.promote(request.into_inner().id).await.map_err(error::from_member)?;
        Ok(Response::new(MemberPromoteResponse {
            members: self.list_members(true).await?,
            header: self.current_header(),
        }))
    }
}

impl EtcdServer {
    async fn list_members(&self, linearizable: bool) -> Result<Vec<pb::Member>, Status> {
        let members = self.members.list(linearizable).await.map_err(error::from_member)?;
        Ok(members.into_iter().map(Into::into).collect())
    }
}

/// Validates peer URLs as etcd does: each must consist of only a scheme, host and port.
fn validate_urls(urls: &[String]) -> Result<(), Status> {
    let valid = |url: &String| {
        url.parse::<hyper::Uri>().is_ok_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https")) && url.port_u16().is_some() && url.path().len() <= 1
        })
    };
    if !urls.is_empty() && urls.iter().all(valid) { Ok(()) } else { Err(error::bad_member_urls()) }
}
