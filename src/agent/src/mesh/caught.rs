//! Connections that the kernel leads here: Linux containers', and everybody's who dials a pod of another machine.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use cni::{Range, network::Redirect};
use component_base::Tasks;
use net_utils::accept;
use rustix::net::sockopt::ip_original_dst;
use tokio::net::TcpListener;

use super::Mesh;

/// Where they arrive.
pub enum Door {
    /// Nobody has to be led anywhere yet.
    Closed,
    /// At this port, as long as the rules are kept.
    Open { port: u16, _rules: Redirect },
    /// The kernel cannot, or this user may not tell it.
    Refused,
}

impl Door {
    /// Has connections to pods of these `ranges` led to `mesh`, and no others.
    ///
    /// # Errors
    /// When it cannot be. It is then not tried again.
    pub async fn lead(self, mesh: &Arc<Mesh>, ranges: &[Range], tasks: &Tasks) -> io::Result<Self> {
        let (port, opened) = match &self {
            Self::Refused => return Ok(self),
            Self::Closed if ranges.is_empty() => return Ok(self),
            Self::Open { port, .. } => (*port, None),
            Self::Closed => {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
                (listener.local_addr()?.port(), Some(listener))
            }
        };
        let rules = Redirect::new(ranges, port)?;
        if let Some(listener) = opened {
            tasks.spawn("mesh-caught", serve(mesh.clone(), listener));
        }

        // Until now the old rules counted too.
        Ok(Self::Open { port, _rules: rules })
    }
}

async fn serve(mesh: Arc<Mesh>, listener: TcpListener) {
    accept(listener, |client, _| {
        let mesh = mesh.clone();
        tokio::spawn(async move {
            // Who came by itself wanted this very port, where no pod is.
            if let Ok(pod) = ip_original_dst(&client) {
                mesh.carry_or_reset(client, SocketAddr::V4(pod)).await;
            }
        });
    })
    .await;
}
