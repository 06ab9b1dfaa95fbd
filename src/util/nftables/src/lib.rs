//! Declarative nftables tables, programmed over netlink.
//!
//! A [`Table`] holds the desired chains, sets and set elements of one table in the `inet` family. [`Table::commit`] sends what
//! changed since the last commit in one transaction, and [`Table::drifted`] reports that another program changed the table.
//!
//! The `nft` binary is not used. Hosts may lack it, and it reads back the ruleset on every run, which makes each update as slow as
//! the table is large.
//!
//! ```no_run
//! use nftables::{Chain, Data, Family, Field, Hook, Key, Rule, SetSpec, Table, Verdict, priority};
//!
//! # async fn example() -> Result<(), nftables::Error> {
//! let source = [Field::Saddr(Family::Ipv4)];
//! let rule = Rule::new().in_set(&source, "blocked").verdict(Verdict::Drop);
//!
//! let mut table = Table::new("example");
//! table.define_set("blocked", SetSpec::set(&source));
//! table.set_chain("input", Chain::filter(Hook::Input, priority::FILTER, [rule]));
//! table.insert("blocked", Key::new([std::net::IpAddr::from([192, 0, 2, 1]).into()]), Data::None);
//! loop {
//!     table.commit().await?;
//!     table.drifted().await;
//! }
//! # }
//! ```

#![forbid(unsafe_code)]

mod chain;
pub mod conntrack;
mod counters;
mod error;
mod expression;
mod field;
mod packet_log;
mod response;
mod rule;
mod ruleset;
mod set;
mod table;
#[cfg(test)]
mod tests;
mod transaction;
mod user_data;
mod value;

pub use chain::{Chain, Hook, priority};
pub use counters::count_packets;
pub use error::Error;
pub use field::{Family, Field, address_type, ct_state, ct_status};
pub use packet_log::PacketLog;
pub use rule::{Rule, Verdict};
pub use set::{Data, SetSpec};
pub use table::{Table, table_names};
pub use value::{Key, Protocol, Value};
