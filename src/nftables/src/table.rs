//! A table, and its synchronization with the kernel.

use std::{future, io, sync::Arc};

use netlink::{Connection, Monitor, NETLINK_NETFILTER, Notification};
use netlink_packet_netfilter::{
    NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    nftables::{
        ChainAttribute, NfTablesMessage, RuleAttribute, RuleMessage, SetAttribute, SetElementList, TableAttribute,
        TableMessage,
    },
};
use parking_lot::Mutex;

use crate::{
    Chain, Data, Error, Key, SetSpec,
    ruleset::Ruleset,
    transaction::{Transaction, inet},
};

const NFNLGRP_NFTABLES: u32 = 7;

/// The desired content of a table in the `inet` family. Edits take effect at the next [`commit`](Self::commit).
///
/// The table is in the network namespace of the thread that first commits it, and stays there when this value is dropped.
#[derive(Debug)]
pub struct Table {
    name: String,
    ruleset: Ruleset,
    sockets: Option<Sockets>,
    /// The number of rules in the last commit, or `None` if the kernel's table may differ from that commit.
    committed_rules: Option<usize>,
}

#[derive(Debug)]
struct Sockets {
    connection: Arc<Mutex<Connection>>,
    monitor: Monitor,
}

impl Table {
    /// An empty table. Its first commit atomically replaces any table of that name.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ruleset: Ruleset::default(), sockets: None, committed_rules: None }
    }

    /// Adds or replaces a chain.
    pub fn set_chain(&mut self, name: &str, chain: Chain) {
        self.ruleset.chains.insert(name.to_owned(), chain);
    }

    /// Removes a chain. No rule or element may refer to it at the next commit.
    pub fn remove_chain(&mut self, name: &str) {
        self.ruleset.chains.remove(&name.to_owned());
    }

    /// Adds a set or map, unless it exists.
    pub fn define_set(&mut self, name: &str, spec: SetSpec) {
        self.ruleset.sets.insert(name.to_owned(), spec);
    }

    /// Removes a set or map with its elements. No rule may refer to it at the next commit.
    pub fn remove_set(&mut self, name: &str) {
        self.replace_elements(name, []);
        self.ruleset.sets.remove(&name.to_owned());
    }

    /// Adds or replaces an element.
    pub fn insert(&mut self, set: &str, key: Key, data: Data) {
        self.ruleset.elements.entry(set.to_owned()).or_default().insert(key, data);
    }

    /// Removes an element, if it exists.
    pub fn remove(&mut self, set: &str, key: &Key) {
        if let Some(elements) = self.ruleset.elements.get_mut(set) {
            elements.remove(key);
        }
    }

    /// Replaces all elements of a set. Only those that differ are sent to the kernel.
    pub fn replace_elements(&mut self, set: &str, elements: impl IntoIterator<Item = (Key, Data)>) {
        self.ruleset.elements.entry(set.to_owned()).or_default().replace(elements.into_iter().collect());
    }

    /// Applies the edits since the last commit in one transaction. After drift, a failure or a cancelled call, it replaces the whole
    /// table instead.
    ///
    /// # Errors
    /// Fails if the kernel rejects the desired content. The edits are retained for the next attempt.
    pub async fn commit(&mut self) -> Result<(), Error> {
        let is_applied = match self.take_difference() {
            Some(transaction) if transaction.is_empty() => true,
            // Drift that has not been reported yet can make this fail.
            Some(transaction) => self.send(transaction).await.is_ok(),
            None => false,
        };
        if !is_applied {
            self.send(self.ruleset.replacement(&self.name)).await?;
        }

        self.mark_committed();
        Ok(())
    }

    /// Like [`commit`](Self::commit), but on the calling thread and in the namespace of `connection`. Drift is not detected.
    ///
    /// # Errors
    /// Fails if the kernel rejects the desired content. The edits are retained for the next attempt.
    pub fn commit_blocking(&mut self, connection: &mut Connection) -> Result<(), Error> {
        let difference = self.take_difference();
        if !difference.is_some_and(|transaction| transaction.is_empty() || transaction.send(connection).is_ok()) {
            self.ruleset.replacement(&self.name).send(connection)?;
        }

        self.mark_committed();
        Ok(())
    }

    /// Returns `None` if the whole table must be replaced, as it must from now until [`Self::mark_committed`].
    fn take_difference(&mut self) -> Option<Transaction> {
        self.committed_rules.take().and_then(|_| self.ruleset.difference(&self.name))
    }

    fn mark_committed(&mut self) {
        self.ruleset.mark_committed();
        self.committed_rules = Some(self.ruleset.rule_count());
    }

    /// Waits until another program has changed or deleted the committed table. The next commit then restores it.
    ///
    /// Never completes before the first commit, after a failed one, or a second time for the same commit. Cancel safe.
    pub async fn drifted(&mut self) {
        let (Some(sockets), Some(rule_count)) = (&mut self.sockets, self.committed_rules) else {
            return future::pending().await;
        };

        loop {
            let has_drifted = match sockets.monitor.next().await {
                Ok(Notification::Changes(changes)) => changes.iter().any(|change| table_of(change) == Some(&self.name)),
                // Any large transaction overflows the socket, including this table's own.
                Ok(Notification::Lost) => count_rules(&mut sockets.connection.lock(), &self.name) != Some(rule_count),
                Err(error) => {
                    tracing::error!(%error, table = self.name, "failed to monitor nftables");
                    return future::pending().await;
                }
            };
            if has_drifted {
                break;
            }
        }

        tracing::warn!(table = self.name, "another program changed the nftables table; restoring it");
        self.committed_rules = None;
        // The rest of the queued notifications would report the same drift again.
        sockets.monitor.discard_queued();
    }

    /// Deletes the table from the kernel, if it exists, and discards the desired content.
    ///
    /// # Errors
    /// Fails without nftables or privileges.
    pub async fn delete(&mut self) -> Result<(), Error> {
        self.ruleset = Ruleset::default();
        self.committed_rules = None;

        let mut transaction = Transaction::new(&self.name);
        transaction.delete_table();
        self.send(transaction).await
    }

    async fn send(&mut self, transaction: Transaction) -> Result<(), Error> {
        let sockets = match &mut self.sockets {
            Some(sockets) => sockets,
            empty => empty.insert(Sockets::open().map_err(socket_error)?),
        };

        let connection = sockets.connection.clone();
        let sent = tokio::task::spawn_blocking(move || transaction.send(&mut connection.lock()));
        sent.await.map_err(|error| socket_error(error.into()))?
    }
}

impl Sockets {
    fn open() -> io::Result<Self> {
        let connection = Connection::open(NETLINK_NETFILTER)?;
        let monitor = Monitor::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?.ignoring(connection.port_id());
        Ok(Self { connection: Arc::new(Mutex::new(connection)), monitor })
    }
}

/// Lists the tables of the `inet` family. This also tests whether nftables is usable.
///
/// # Errors
/// Fails without nftables or privileges.
pub fn table_names() -> Result<Vec<String>, Error> {
    let mut connection = Connection::open(NETLINK_NETFILTER).map_err(socket_error)?;
    let tables = connection.dump(inet(NfTablesMessage::GetTable(TableMessage { attributes: Vec::new() })));
    let tables = tables.map_err(|error| match error.source.kind() {
        // The response of nfnetlink to a request for a subsystem that does not exist.
        io::ErrorKind::InvalidInput => Error::Unsupported(error.source),
        _ => Error::new("list nftables tables", error),
    })?;
    Ok(tables.iter().filter_map(table_of).cloned().collect())
}

fn socket_error(error: io::Error) -> Error {
    Error::new("use the netfilter socket", error.into())
}

fn count_rules(connection: &mut Connection, table: &str) -> Option<usize> {
    let request = RuleMessage { attributes: vec![RuleAttribute::Table(table.to_owned())] };
    connection.dump(inet(NfTablesMessage::GetRule(request))).ok().map(|rules| rules.len())
}

/// The `inet` table that a notification or response is about.
fn table_of(message: &NetfilterMessage) -> Option<&String> {
    use NfTablesMessage::*;

    macro_rules! find {
        ($message:expr, $attribute:path) => {
            $message
                .attributes
                .iter()
                .find_map(|attribute| if let $attribute(name) = attribute { Some(name) } else { None })
        };
    }

    let (NetfilterProtoFamily::Inet, NetfilterMessageInner::NfTables(message)) =
        (message.header.family, &message.inner)
    else {
        return None;
    };
    match message {
        NewTable(table) | DeleteTable(table) => find!(table, TableAttribute::Name),
        NewChain(chain) | DeleteChain(chain) => find!(chain, ChainAttribute::Table),
        NewRule(rule) | DeleteRule(rule) => find!(rule, RuleAttribute::Table),
        NewSet(set) | DeleteSet(set) => find!(set, SetAttribute::Table),
        NewSetElement(elements) | DeleteSetElement(elements) => find!(elements, SetElementList::Table),
        _ => None,
    }
}
