//! HTTP middleware that rejects a request with the query `deny`. Otherwise it adds `X-Stage` to the response, with the value of
//! the environment variable `STAGE` if it may read that.

use spin_sdk::{
    http::{Error, IntoResponse, Request, StatusCode, next},
    http_service, wasip3,
};

#[http_service]
async fn handle(request: Request) -> Result<wasip3::http::types::Response, Error> {
    if request.uri().query() == Some("deny") {
        return Ok(StatusCode::FORBIDDEN.into_response()?);
    }

    let mut response = next(request).await?;
    let stage = std::env::var("STAGE").unwrap_or_else(|_| "unknown".to_owned());
    response.headers_mut().append("x-stage", stage.parse().expect("a value"));
    Ok(response.into_response()?)
}
