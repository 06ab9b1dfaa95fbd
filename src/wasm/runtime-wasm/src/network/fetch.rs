//! Buffered HTTP requests that the host makes on a container's behalf.

use std::{io, sync::Arc};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;

use super::PodNetwork;
use crate::http::full_body;

impl PodNetwork {
    /// Sends a request as the guest would, and reads a body of up to `limit` bytes. The headers include any trailers.
    pub async fn fetch(
        self: &Arc<Self>,
        request: Request<Bytes>,
        limit: usize,
        component: Option<Arc<str>>,
    ) -> io::Result<Response<Bytes>> {
        let sent = self.clone().send_request(request.map(full_body), Default::default(), component).await;
        let (response, io) = sent.map_err(io::Error::other)?;
        let _io = wasmtime_wasi::runtime::spawn(Box::into_pin(io));

        let (mut head, mut body) = response.into_parts();
        let mut bytes = Vec::new();
        let mut reservation = self.budget.reserve(0).map_err(io::Error::other)?;
        while let Some(frame) = body.frame().await {
            match frame.map_err(io::Error::other)?.into_data() {
                Ok(data) if bytes.len() + data.len() > limit => {
                    return Err(io::Error::other(format!("the response exceeds {limit} bytes")));
                }
                Ok(data) => {
                    reservation.resize(bytes.len() + data.len()).map_err(io::Error::other)?;
                    bytes.extend(&data);
                }
                Err(frame) => head.headers.extend(frame.into_trailers().unwrap_or_default()),
            }
        }
        Ok(Response::from_parts(head, bytes.into()))
    }
}
