//! A token of `coracle member add`: for the server of one name, and good once.
//!
//! It reserves nothing: who belongs to the cluster, and under which number, is Raft's to know alone, and it knows when the
//! server comes. Of two machines that come with the same token the first is bound to it, by its address, in the token's
//! Secret. As soon as that one has been taken in the token is spent. But the answer may be lost, so for an hour the same machine
//! may ask again, as long as it is a member that does not vote yet.

use auth::UserInfo;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{Api, Client, api::PostParams};
use raft::{Member, Server};

use crate::cluster_api::unanswered;

/// What users are called that come with a token; its ID follows.
const USER_PREFIX: &str = "system:bootstrap:";
/// The keys of the Secret that say which server the token is for, who came with it, which number that one was given, and until
/// when the token is good.
const MEMBER: &str = "member";
const USED_BY: &str = "used-by";
const NUMBER: &str = "number";
const EXPIRATION: &str = "expiration";
/// How long the answer may be asked for again.
const REPEATABLE: SignedDuration = SignedDuration::from_hours(1);
/// How often the Secret is read anew because somebody else changed it.
const TRIES: usize = 8;

/// Why a server does not come in with its token.
#[derive(Debug, thiserror::Error)]
pub enum InvitationError {
    /// It has another name.
    #[error("the token is for the server {wanted:?}, and this one is {given:?}: start it with --server-name {wanted}")]
    Name {
        /// Whom it is for.
        wanted: String,
        /// Who came.
        given: String,
    },
    /// Somebody else was there before.
    #[error("the token was used already, by the server at {by}: make another with `coracle member add NAME`")]
    Used {
        /// Where that one is.
        by: String,
    },
    /// Somebody else was faster.
    #[error("the token was used or deleted at this moment: make another with `coracle member add NAME`")]
    Gone,
    /// What is known of the token cannot be read or noted.
    #[error("the token cannot be looked at now: {0}")]
    Cluster(#[from] kube::Error),
}

/// A token that is bound to the server which came with it.
pub struct Invitation {
    secrets: Api<Secret>,
    secret: Secret,
}

impl Invitation {
    /// Binds the token with which `user` came to this server; nothing where it is for all, or where `user` came without.
    ///
    /// # Errors
    /// When it is for another server, or was used.
    pub async fn claim(
        client: Client,
        user: &UserInfo,
        server: &Server,
        members: impl Fn() -> Vec<Member>,
    ) -> Result<Option<Self>, InvitationError> {
        let Some(id) = user.name.strip_prefix(USER_PREFIX) else { return Ok(None) };
        let secrets = Api::<Secret>::namespaced(client, bootstrap_token::NAMESPACE);
        let secret_name = format!("{}{id}", bootstrap_token::SECRET_PREFIX);
        let mut tries = 0;
        loop {
            // It was there when it was asked who comes.
            let Some(mut secret) = secrets.get_opt(&secret_name).await? else { return Err(InvitationError::Gone) };
            match standing(&secret, server, &members())? {
                Standing::ForAll => return Ok(None),
                Standing::Bound => return Ok(Some(Self { secrets, secret })),
                Standing::Free => {}
            }
            let data = secret.data.get_or_insert_default();
            data.insert(USED_BY.to_owned(), text(&server.api_address));
            tries += 1;
            match secrets.replace(&secret_name, &PostParams::default(), &secret).await {
                Ok(secret) => return Ok(Some(Self { secrets, secret })),
                Err(kube::Error::Api(status)) if status.code == 409 && tries < TRIES => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Notes that its server has been taken in under this number. The token ends soon, and its Secret with it.
    ///
    /// # Errors
    /// When that cannot be noted: the token would be good for more than that.
    pub async fn spend(mut self, number: u64, now: Timestamp) -> Result<(), InvitationError> {
        let data = self.secret.data.get_or_insert_default();
        data.insert(NUMBER.to_owned(), text(&number.to_string()));
        // To the second, as tokens are made.
        let end =
            Timestamp::from_second(now.as_second().saturating_add(REPEATABLE.as_secs())).unwrap_or(Timestamp::MAX);
        let given = data.get(EXPIRATION).and_then(|at| String::from_utf8_lossy(&at.0).parse::<Timestamp>().ok());
        data.insert(EXPIRATION.to_owned(), text(&given.map_or(end, |given| given.min(end)).to_string()));
        let name = self.secret.metadata.name.clone().unwrap_or_default();
        self.secrets.replace(&name, &PostParams::default(), &self.secret).await?;
        Ok(())
    }
}

fn text(text: &str) -> ByteString {
    ByteString(text.as_bytes().to_vec())
}

/// How a token stands to a server.
#[derive(Debug, PartialEq, Eq)]
enum Standing {
    /// It is for any server.
    ForAll,
    /// It is for this one, which comes for the first time.
    Free,
    /// It is for this one, which came before: it was cut off, could not be taken in, or was not told.
    Bound,
}

fn standing(secret: &Secret, server: &Server, members: &[Member]) -> Result<Standing, InvitationError> {
    let field = |key: &str| {
        let value = secret.data.as_ref()?.get(key)?;
        Some(String::from_utf8_lossy(&value.0).into_owned())
    };
    let Some(wanted) = field(MEMBER) else { return Ok(Standing::ForAll) };
    let used_by = field(USED_BY);
    if let Some(by) = used_by.clone().filter(|by| *by != server.api_address) {
        return Err(InvitationError::Used { by });
    }
    if wanted != server.name {
        return Err(InvitationError::Name { wanted, given: server.name.clone() });
    }
    let Some(by) = used_by else { return Ok(Standing::Free) };
    // Who was removed, or voted and lost its disk, does not come back by itself.
    if field(NUMBER).is_some() && unanswered(members, server).is_none() {
        return Err(InvitationError::Used { by });
    }
    Ok(Standing::Bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(fields: &[(&str, &str)]) -> Secret {
        let data = fields.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())));
        Secret { data: Some(data.collect()), ..Secret::default() }
    }

    #[test]
    fn a_token_is_for_one_name_and_then_for_one_address() {
        let address = "10.0.0.2:6443".to_owned();
        let (name, api_address) = ("s2".to_owned(), address.clone());
        let server = Server { name, peer_address: address, api_address, ..Server::default() };
        let of = |fields: &[(&str, &str)]| standing(&secret(fields), &server, &[]);
        assert_eq!(of(&[("role", "server")]).expect("for all"), Standing::ForAll);
        assert_eq!(of(&[("member", "s2")]).expect("for it"), Standing::Free);
        assert_eq!(of(&[("member", "s2"), ("used-by", "10.0.0.2:6443")]).expect("for it"), Standing::Bound);
        let error = of(&[("member", "s3")]).expect_err("for another").to_string();
        assert!(error.contains("\"s3\"") && error.contains("--server-name s3"), "{error}");
        let error = of(&[("member", "s2"), ("used-by", "10.0.0.3:6443")]).expect_err("used").to_string();
        assert!(error.contains("10.0.0.3:6443") && error.contains("coracle member add"), "{error}");
        let spent = secret(&[("member", "s2"), ("used-by", "10.0.0.2:6443"), ("number", "3")]);
        let member = |voter: bool| {
            let server = server.clone();
            Member { id: 3, server, voter, leader: false, corrupt: false, silent: false }
        };
        assert_eq!(standing(&spent, &server, &[member(false)]).expect("its answer was lost"), Standing::Bound);
        for (members, why) in [(vec![member(true)], "it votes"), (Vec::new(), "it was removed")] {
            assert!(matches!(standing(&spent, &server, &members), Err(InvitationError::Used { .. })), "{why}");
        }
    }
}
