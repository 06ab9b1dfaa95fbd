//! Reads the packet counters of set elements.

use netlink::{Connection, NETLINK_NETFILTER};
use netlink_packet_core::{NLA_HEADER_SIZE, NetlinkHeader, NlasIterator};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList, SetElementMessage,
};
use nix::errno::Errno;

use crate::{
    Error, Key,
    response::{Extract, Message},
    transaction::inet,
};

const NFGENMSG_BYTES: usize = 4;
/// `NFTA_SET_ELEM_LIST_ELEMENTS`, `NFTA_LIST_ELEM`, `NFTA_SET_ELEM_EXPR`, `NFTA_EXPR_DATA` and `NFTA_COUNTER_PACKETS`.
/// `netlink-packet-netfilter` discards the data of an element's expression.
const PACKETS_PATH: [u16; 5] = [3, 1, 7, 2, 2];

struct Packets(u64);

impl Extract for Packets {
    fn extract(_: &NetlinkHeader, payload: &[u8]) -> Option<Self> {
        let mut bytes = payload.get(NFGENMSG_BYTES..)?;
        for kind in PACKETS_PATH {
            let attribute =
                NlasIterator::new(bytes).map_while(Result::ok).find(|attribute| attribute.kind() == kind)?;
            let end = usize::from(attribute.length());
            bytes = attribute.into_inner().get(NLA_HEADER_SIZE..end)?;
        }
        Some(Self(u64::from_be_bytes(bytes.try_into().ok()?)))
    }
}

/// Sums the packets that have matched `elements`, each of which is the name of a [counted](crate::SetSpec::counted) set and a key.
/// A missing element counts as zero. Acts on the calling thread's network namespace.
///
/// # Errors
/// Fails without nftables or privileges.
pub fn count_packets(table: &str, elements: impl IntoIterator<Item = (String, Key)>) -> Result<u64, Error> {
    let failed = |error| Error::new(format!("read counters of nftables table {table}"), error);
    let mut connection = Connection::open(NETLINK_NETFILTER).map_err(|error| failed(error.into()))?;

    let mut sum = 0;
    for (set, key) in elements {
        let element = ListAttribute::Element(vec![SetElementAttribute::Key(DataAttribute::Value(key.0.to_vec()))]);
        let attributes = vec![
            SetElementList::Table(table.to_owned()),
            SetElementList::Set(set),
            SetElementList::Elements(vec![element]),
        ];
        let request = inet(NfTablesMessage::GetSetElement(SetElementMessage { attributes }));

        match connection.request([(Message::<Packets>::Request(request.into()), 0)]) {
            Ok(responses) => {
                sum += responses.into_iter().filter_map(Message::into_response).map(|one| one.0).sum::<u64>()
            }
            Err(error) if error.is(Errno::ENOENT) => {}
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(sum)
}
