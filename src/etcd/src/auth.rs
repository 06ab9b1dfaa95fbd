//! The `Auth` service, which responds like etcd with authentication disabled. Access is controlled by client
//! certificates.

use tonic::{Request, Response, Status};

use crate::{
    EtcdServer, error,
    pb::{AuthRequest, AuthResponse, AuthStatusResponse, auth_server::Auth},
};

macro_rules! not_enabled {
    ($($method:ident)*) => {
        #[tonic::async_trait]
        impl Auth for EtcdServer {
            async fn auth_status(&self, _: Request<AuthRequest>) -> Result<Response<AuthStatusResponse>, Status> {
                let header = self.current_header();
                Ok(Response::new(AuthStatusResponse { header, enabled: false, auth_revision: 1 }))
            }

            /// Authentication is already disabled, so this is a no-op.
            async fn auth_disable(&self, _: Request<AuthRequest>) -> Result<Response<AuthResponse>, Status> {
                Ok(Response::new(AuthResponse { header: self.current_header() }))
            }

            $(async fn $method(&self, _: Request<AuthRequest>) -> Result<Response<AuthResponse>, Status> {
                Err(error::authentication_not_enabled())
            })*
        }
    };
}

not_enabled! {
    auth_enable authenticate user_add user_get user_list user_delete user_change_password user_grant_role
    user_revoke_role role_add role_get role_list role_delete role_grant_permission role_revoke_permission
}
