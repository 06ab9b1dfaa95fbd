//! Netlink requests and notifications.
