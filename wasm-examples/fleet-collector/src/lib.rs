//! Stores the readings of a fleet's sites on their hub. The body of `POST /readings` is `SENSOR TIME VALUE`.

use std::{env, error::Error};

use spin_sdk::{
    http::{IntoResponse, Request, StatusCode, body::IncomingBodyExt},
    http_service,
    sqlite::{Connection, Value},
};

#[http_service]
async fn handle(request: Request) -> impl IntoResponse {
    route(request).await.unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

async fn route(request: Request) -> Result<(StatusCode, String), Box<dyn Error>> {
    match (request.method().as_str(), request.uri().path()) {
        ("GET", "/healthz") => Ok((StatusCode::OK, "ok\n".to_owned())),
        ("POST", "/readings") => store(request).await,
        _ => Ok((StatusCode::NOT_FOUND, "Not found\n".to_owned())),
    }
}

async fn store(request: Request) -> Result<(StatusCode, String), Box<dyn Error>> {
    let Some(site) = calling_site(&request) else {
        return Ok((StatusCode::FORBIDDEN, "Only sites send readings\n".to_owned()));
    };
    let Some([sensor, time, value]) = parse(&request.into_body().bytes().await?) else {
        return Ok((StatusCode::BAD_REQUEST, "Expected SENSOR TIME VALUE\n".to_owned()));
    };

    // A site repeats a reading if the response to it was lost.
    let insert = "INSERT OR IGNORE INTO readings (site, sensor, time, value) VALUES (?, ?, ?, ?)";
    let database = Connection::open_default().await?;
    database.execute(insert, [Value::Text(site), sensor, time, value]).await?.result().await?;
    Ok((StatusCode::CREATED, String::new()))
}

/// The name of the header is a secret that `coracle site offer` sets, so no other client can send it.
fn calling_site(request: &Request) -> Option<String> {
    let header = env::var("CORACLE_SITE_HEADER").ok()?;
    Some(request.headers().get(header)?.to_str().ok()?.to_owned())
}

fn parse(body: &[u8]) -> Option<[Value; 3]> {
    let (rest, value) = str::from_utf8(body).ok()?.trim().rsplit_once(' ')?;
    let (sensor, time) = rest.rsplit_once(' ')?;
    let value = value.parse().ok().filter(|value: &f64| value.is_finite())?;
    Some([Value::Text(sensor.to_owned()), Value::Integer(time.parse().ok()?), Value::Real(value)])
}
