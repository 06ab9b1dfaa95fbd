//! Names and addresses that are the same on every node of the kernel datapath.

use std::net::{Ipv4Addr, Ipv6Addr};

/// The prefix of every link that Coracle creates.
pub const LINK_PREFIX: &str = "coracle";
/// The prefix of the host ends of veth pairs that lead to Pods.
pub const POD_LINK_PREFIX: &str = "coraclep";
/// The host end of the veth pair to the network namespace that all Wasm-only Pods share.
pub const WASM_LINK: &str = "coraclepwasm";
/// A bridge without ports, which holds the node's own addresses in the Pod network.
pub const HOST_LINK: &str = "coracle-host";
/// The VXLAN device.
pub const VXLAN_LINK: &str = "coracle-vxlan";
/// The TUN device of the TLS backend.
pub const TUNNEL_LINK: &str = "coracle-tun";
/// The MTU of [`TUNNEL_LINK`] and of Pods behind it. The tunnel is a byte stream, so the uplink does not limit its
/// packets.
pub const TUNNEL_MTU: u32 = 1500;

/// The Pods' IPv4 default gateway. It is assigned to [`HOST_LINK`], and cluster DNS and the activator listen on it.
pub const LINK_LOCAL_IPV4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The Pods' IPv6 default gateway.
pub const LINK_LOCAL_IPV6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// The InternalIP of a node without any network. It is assigned to [`HOST_LINK`].
pub const FALLBACK_NODE_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 255, 254);

/// The Node annotation with the IP of the kubelet API, if it listens only on a loopback IP and not on the InternalIP.
pub const KUBELET_IP_ANNOTATION: &str = "coracle.dev/kubelet-ip";

/// The packet mark bit that requests masquerading. kube-proxy uses the same bit.
pub const MASQUERADE_MARK: u32 = 0x4000;
/// The packet mark bit of a connection that the Service proxy relays for an outside client. NetworkPolicy applies to it, unlike to the
/// node's own connections.
pub const RELAY_MARK: u32 = 0x1000;
