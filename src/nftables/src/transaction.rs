//! A batch of requests for one table, which the kernel applies atomically.

use std::iter;

use netlink::Connection;
use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterProtoFamily,
    nftables::{
        ChainAttribute, ChainMessage, DataAttribute, ListAttribute, NfTablesMessage, RuleAttribute, RuleMessage,
        SetAttribute, SetElementAttribute, SetElementList, SetElementMessage, SetMessage, TableAttribute, TableMessage,
    },
    none::ControlMessage,
};

use crate::{Chain, Data, Error, Key, Rule, SetSpec};

const NFNL_SUBSYS_NFTABLES: u16 = 10;
/// The list of elements is one attribute of at most 64 KiB, and an element has at most 360 bytes.
const ELEMENTS_PER_REQUEST: usize = 128;

/// Wraps a request for the `inet` family.
pub fn inet(request: NfTablesMessage) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0), request)
}

pub struct Transaction {
    table: String,
    requests: Vec<Request>,
}

struct Request {
    message: NfTablesMessage,
    flags: u16,
    /// For the error message: a verb phrase, which the name of the table completes.
    action: String,
}

impl Transaction {
    pub fn new(table: &str) -> Self {
        Self { table: table.to_owned(), requests: Vec::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn add_table(&mut self) {
        self.push(NfTablesMessage::NewTable(self.table_message()), NLM_F_CREATE, "add".to_owned());
    }

    /// Also succeeds if the table does not exist.
    pub fn delete_table(&mut self) {
        self.add_table();
        self.push(NfTablesMessage::DeleteTable(self.table_message()), 0, "delete".to_owned());
    }

    /// Adds the chain without its rules, which may refer to chains that are added later.
    pub fn add_chain(&mut self, name: &str, chain: &Chain) {
        let mut message = self.chain_message(name);
        message.attributes.extend(chain.base.into_iter().flat_map(|base| base.to_attributes()));
        self.push(NfTablesMessage::NewChain(message), NLM_F_CREATE, format!("add chain {name} to"));
    }

    pub fn delete_chain(&mut self, name: &str) {
        self.push(NfTablesMessage::DeleteChain(self.chain_message(name)), 0, format!("delete chain {name} from"));
    }

    pub fn add_rules(&mut self, chain: &str, rules: &[Rule]) {
        for (index, rule) in rules.iter().enumerate() {
            let mut message = self.rule_message(chain);
            message
                .attributes
                .push(RuleAttribute::Expressions(rule.expressions.iter().cloned().map(Into::into).collect()));
            let action = format!("add rule {index} to chain {chain} of");
            self.push(NfTablesMessage::NewRule(message), NLM_F_CREATE | NLM_F_APPEND, action);
        }
    }

    pub fn flush_chain(&mut self, name: &str) {
        self.push(NfTablesMessage::DeleteRule(self.rule_message(name)), 0, format!("flush chain {name} of"));
    }

    pub fn add_set(&mut self, name: &str, spec: &SetSpec) {
        let mut message = self.set_message(name);
        // The kernel requires an ID, although requests refer to the set by name.
        message.attributes.push(SetAttribute::Id(self.requests.len() as u32));
        message.attributes.extend(spec.to_attributes());
        self.push(NfTablesMessage::NewSet(message), NLM_F_CREATE, format!("add set {name} to"));
    }

    pub fn delete_set(&mut self, name: &str) {
        self.push(NfTablesMessage::DeleteSet(self.set_message(name)), 0, format!("delete set {name} from"));
    }

    pub fn add_elements<'a>(&mut self, set: &str, elements: impl Iterator<Item = (&'a Key, &'a Data)>) {
        for message in self.element_messages(set, elements) {
            self.push(NfTablesMessage::NewSetElement(message), NLM_F_CREATE, format!("add elements to set {set} of"));
        }
    }

    pub fn delete_elements<'a>(&mut self, set: &str, keys: impl Iterator<Item = &'a Key>) {
        for message in self.element_messages(set, keys.map(|key| (key, &Data::None))) {
            self.push(NfTablesMessage::DeleteSetElement(message), 0, format!("delete elements from set {set} of"));
        }
    }

    pub fn send(self, connection: &mut Connection) -> Result<(), Error> {
        let control = |message: ControlMessage| {
            let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, NFNL_SUBSYS_NFTABLES);
            (NetfilterMessage::new(header, message), 0)
        };
        let (requests, actions): (Vec<_>, Vec<_>) =
            self.requests.into_iter().map(|request| ((inet(request.message), request.flags), request.action)).unzip();
        let batch =
            iter::once(control(ControlMessage::BatchBegin)).chain(requests).chain([control(ControlMessage::BatchEnd)]);

        connection.request(batch).map(drop).map_err(|error| {
            let action = error.index.and_then(|index| actions.get(index.checked_sub(1)?));
            Error::new(format!("{} nftables table {}", action.map_or("update", String::as_str), self.table), error)
        })
    }

    fn push(&mut self, message: NfTablesMessage, flags: u16, action: String) {
        self.requests.push(Request { message, flags, action });
    }

    fn table_message(&self) -> TableMessage {
        TableMessage { attributes: vec![TableAttribute::Name(self.table.clone())] }
    }

    fn chain_message(&self, name: &str) -> ChainMessage {
        ChainMessage {
            attributes: vec![ChainAttribute::Table(self.table.clone()), ChainAttribute::Name(name.to_owned())],
        }
    }

    fn rule_message(&self, chain: &str) -> RuleMessage {
        RuleMessage {
            attributes: vec![RuleAttribute::Table(self.table.clone()), RuleAttribute::Chain(chain.to_owned())],
        }
    }

    fn set_message(&self, name: &str) -> SetMessage {
        SetMessage { attributes: vec![SetAttribute::Table(self.table.clone()), SetAttribute::Name(name.to_owned())] }
    }

    fn element_messages<'a>(
        &self,
        set: &str,
        elements: impl Iterator<Item = (&'a Key, &'a Data)>,
    ) -> Vec<SetElementMessage> {
        let mut elements = elements.map(|(key, data)| {
            let key = SetElementAttribute::Key(DataAttribute::Value(key.0.to_vec()));
            ListAttribute::Element(iter::once(key).chain(data.to_attribute().map(SetElementAttribute::Data)).collect())
        });
        let chunks = iter::repeat_with(|| elements.by_ref().take(ELEMENTS_PER_REQUEST).collect::<Vec<_>>());

        let message = |chunk| {
            let (table, set) = (SetElementList::Table(self.table.clone()), SetElementList::Set(set.to_owned()));
            SetElementMessage { attributes: vec![table, set, SetElementList::Elements(chunk)] }
        };
        chunks.take_while(|chunk| !chunk.is_empty()).map(message).collect()
    }
}
