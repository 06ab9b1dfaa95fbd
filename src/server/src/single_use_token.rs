//! Single-use tokens from `coracle member add`, each restricted to one server name.
//!
//! A token reserves nothing: membership and member IDs exist only in Raft, and are assigned when the server joins. The
//! first host that presents the token is bound to it by address, in the token's Secret. The token is spent once that
//! host has been added. Because the response may be lost, the same host may retry for an hour, as long as it is still a
//! learner.

use auth::UserInfo;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{Api, Client, api::PostParams};
use raft::{Member, Server};

use crate::cluster_api::stale_learner;

/// The prefix of the user name of a token holder, followed by the token ID.
const USER_PREFIX: &str = "system:bootstrap:";
/// Keys of the token's Secret: the server name, the address that used the token, the assigned member ID and the expiry.
const MEMBER: &str = "member";
const USED_BY: &str = "used-by";
const MEMBER_ID: &str = "number";
const EXPIRATION: &str = "expiration";
/// How long a spent token stays valid for retries.
const RETRY_WINDOW: SignedDuration = SignedDuration::from_hours(1);
/// Attempts to update the Secret after a write conflict.
const UPDATE_ATTEMPTS_MAX: usize = 8;

/// The reason a server cannot join with a single-use token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The token was issued for another server name.
    #[error("the token is for server {expected:?}, not {actual:?}; start this server with --server-name {expected}")]
    WrongName {
        /// The name that the token was issued for.
        expected: String,
        /// The name of the joining server.
        actual: String,
    },
    /// The token has already been used.
    #[error("the token was already used by the server at {by}; create a new one with `coracle member add NAME`")]
    Used {
        /// The address of the server that used it.
        by: String,
    },
    /// The Secret was deleted after the request was authenticated.
    #[error("the token was just used or deleted; create a new one with `coracle member add NAME`")]
    Deleted,
    /// The Secret could not be read or updated.
    #[error("failed to read or update the token's Secret: {0}")]
    Cluster(#[from] kube::Error),
}

/// A single-use token that is bound to the server that presented it.
pub struct SingleUseToken {
    secrets: Api<Secret>,
    secret: Secret,
}

impl SingleUseToken {
    /// Binds the token that authenticated `user` to `server`. Returns `None` if the token is not single-use, or `user`
    /// did not authenticate with a token.
    ///
    /// # Errors
    /// Fails if the token is for another server or was already used.
    pub async fn claim(
        client: Client,
        user: &UserInfo,
        server: &Server,
        members: impl Fn() -> Vec<Member>,
    ) -> Result<Option<Self>, TokenError> {
        let Some(id) = user.name.strip_prefix(USER_PREFIX) else { return Ok(None) };
        let secrets = Api::<Secret>::namespaced(client, bootstrap_token::NAMESPACE);
        let secret_name = format!("{}{id}", bootstrap_token::SECRET_PREFIX);
        let mut attempts = 0;
        loop {
            // The Secret existed when the request was authenticated.
            let Some(mut secret) = secrets.get_opt(&secret_name).await? else { return Err(TokenError::Deleted) };
            match token_state(&secret, server, &members())? {
                TokenState::Unrestricted => return Ok(None),
                TokenState::Bound => return Ok(Some(Self { secrets, secret })),
                TokenState::Unused => {}
            }

            let data = secret.data.get_or_insert_default();
            data.insert(USED_BY.to_owned(), byte_string(&server.api_address));
            attempts += 1;
            match secrets.replace(&secret_name, &PostParams::default(), &secret).await {
                Ok(secret) => return Ok(Some(Self { secrets, secret })),
                Err(kube::Error::Api(status)) if status.code == 409 && attempts < UPDATE_ATTEMPTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Records the assigned member ID and shortens the token's expiry to the retry window. The Secret is deleted when
    /// the token expires.
    ///
    /// # Errors
    /// Fails if the Secret cannot be updated. The join must then fail, or the token would stay usable.
    pub async fn spend(mut self, member_id: u64, now: Timestamp) -> Result<(), TokenError> {
        let data = self.secret.data.get_or_insert_default();
        data.insert(MEMBER_ID.to_owned(), byte_string(&member_id.to_string()));
        // Token expiry has a resolution of one second.
        let end =
            Timestamp::from_second(now.as_second().saturating_add(RETRY_WINDOW.as_secs())).unwrap_or(Timestamp::MAX);
        let current = data.get(EXPIRATION).and_then(|at| String::from_utf8_lossy(&at.0).parse::<Timestamp>().ok());
        data.insert(EXPIRATION.to_owned(), byte_string(&current.map_or(end, |current| current.min(end)).to_string()));
        let name = self.secret.metadata.name.clone().unwrap_or_default();
        self.secrets.replace(&name, &PostParams::default(), &self.secret).await?;
        Ok(())
    }
}

fn byte_string(value: &str) -> ByteString {
    ByteString(value.as_bytes().to_vec())
}

/// The state of a token with respect to one server.
#[derive(Debug, PartialEq, Eq)]
enum TokenState {
    /// The token is not restricted to one server.
    Unrestricted,
    /// The token is for this server and has not been presented yet.
    Unused,
    /// This server has presented the token before, but its join was interrupted or failed, or the response was lost.
    Bound,
}

fn token_state(secret: &Secret, server: &Server, members: &[Member]) -> Result<TokenState, TokenError> {
    let field = |key: &str| {
        let value = secret.data.as_ref()?.get(key)?;
        Some(String::from_utf8_lossy(&value.0).into_owned())
    };
    let Some(expected) = field(MEMBER) else { return Ok(TokenState::Unrestricted) };
    let used_by = field(USED_BY);
    if let Some(by) = used_by.clone().filter(|by| *by != server.api_address) {
        return Err(TokenError::Used { by });
    }
    if expected != server.name {
        return Err(TokenError::WrongName { expected, actual: server.name.clone() });
    }

    let Some(by) = used_by else { return Ok(TokenState::Unused) };
    // A member that was removed, or a voter that lost its disk, may not rejoin with the same token.
    if field(MEMBER_ID).is_some() && stale_learner(members, server).is_none() {
        return Err(TokenError::Used { by });
    }
    Ok(TokenState::Bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(fields: &[(&str, &str)]) -> Secret {
        let data = fields.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())));
        Secret { data: Some(data.collect()), ..Secret::default() }
    }

    #[test]
    fn token_is_restricted_to_one_name_then_one_address() {
        let address = "10.0.0.2:6443".to_owned();
        let (name, api_address) = ("s2".to_owned(), address.clone());
        let server = Server { name, peer_address: address, api_address, ..Server::default() };
        let state = |fields: &[(&str, &str)]| token_state(&secret(fields), &server, &[]);
        assert_eq!(state(&[("role", "server")]).expect("unrestricted token"), TokenState::Unrestricted);
        assert_eq!(state(&[("member", "s2")]).expect("matching name"), TokenState::Unused);
        assert_eq!(
            state(&[("member", "s2"), ("used-by", "10.0.0.2:6443")]).expect("matching address"),
            TokenState::Bound
        );

        let error = state(&[("member", "s3")]).expect_err("wrong name").to_string();
        assert!(error.contains("\"s3\"") && error.contains("--server-name s3"), "{error}");
        let error = state(&[("member", "s2"), ("used-by", "10.0.0.3:6443")]).expect_err("used").to_string();
        assert!(error.contains("10.0.0.3:6443") && error.contains("coracle member add"), "{error}");

        let spent = secret(&[("member", "s2"), ("used-by", "10.0.0.2:6443"), ("number", "3")]);
        let member = |voter: bool| {
            let server = server.clone();
            Member { id: 3, server, voter, leader: false, corrupt: false, disk_full: false, silent: false }
        };
        assert_eq!(
            token_state(&spent, &server, &[member(false)]).expect("retry after a lost response"),
            TokenState::Bound
        );

        for (members, case) in [(vec![member(true)], "voter"), (Vec::new(), "removed member")] {
            assert!(matches!(token_state(&spent, &server, &members), Err(TokenError::Used { .. })), "{case}");
        }
    }
}
