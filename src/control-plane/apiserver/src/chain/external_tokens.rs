//! The external authenticators' part in the handler chain and in TokenReviews.

use auth::{AuthError, UserInfo, tokens::TokenError};

use crate::core::Core;

/// Passes a token that the built-in authenticator rejected with `error` to the JWT issuers and the token webhook.
/// Returns the user and the audiences that the token is valid for.
///
/// Tokens that this cluster signed, and its join tokens, are never passed on.
pub async fn authenticate(
    core: &Core,
    error: &AuthError,
    token: &str,
    audiences: &[String],
) -> Option<(UserInfo, Vec<String>)> {
    let authentication = core.config.plugins.authentication();
    if !authentication.accepts_tokens() || token.is_empty() || !matches!(error, AuthError::Token(TokenError::Signature))
    {
        return None;
    }

    // Boxed, so that it does not enlarge the future of every request.
    let result = Box::pin(authentication.authenticate(token, audiences, core.clock.now())).await;
    result.inspect_err(|error| tracing::info!(%error, "failed to authenticate an external token")).ok()
}
