//! The host side of the kernel datapath: forwarding, masquerading and routes between nodes.
