//! The cache of upstream responses, positive and negative (RFC 2308).

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{Name, RData, RecordType},
};
use tokio::time::Instant;

/// The longest TTL in seconds, as with `cache 30` in CoreDNS.
const MAX_TTL: u32 = 30;
const MAX_ENTRIES: usize = 4096;
/// Larger responses are not cached, which limits the cache to 8 MiB of messages.
const MAX_RESPONSE_BYTES: usize = 2048;

/// The parts of a query that its response depends on. Names compare without case.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Question {
    pub name: Name,
    pub record_type: RecordType,
    pub dnssec_ok: bool,
    pub checking_disabled: bool,
}

#[derive(Debug, Default)]
pub struct Cache {
    entries: HashMap<Question, Entry>,
    /// The keys of `entries`, oldest first.
    order: VecDeque<Question>,
}

#[derive(Debug)]
struct Entry {
    /// Encoded, because decoded records are many times larger.
    response: Vec<u8>,
    expires: Instant,
}

impl Cache {
    /// Returns the response with the remaining lifetime as the TTL of its records.
    pub fn get(&self, question: &Question, now: Instant) -> Option<Message> {
        let entry = self.entries.get(question).filter(|entry| entry.expires > now)?;
        let remaining = u32::try_from((entry.expires - now).as_secs()).unwrap_or(MAX_TTL);

        let mut response = Message::from_vec(&entry.response).ok()?;
        let sections = [&mut response.answers, &mut response.authorities, &mut response.additionals];
        sections.into_iter().flatten().for_each(|record| record.ttl = remaining);
        Some(response)
    }

    /// Stores `response`, unless it is an error, has no TTL or is too large.
    pub fn insert(&mut self, question: Question, response: &Message, now: Instant) {
        let Some(ttl) = ttl(response).filter(|ttl| *ttl > 0) else { return };
        let Some(response) = response.to_vec().ok().filter(|bytes| bytes.len() <= MAX_RESPONSE_BYTES) else { return };

        let entry = Entry { response, expires: now + Duration::from_secs(ttl.into()) };
        if self.entries.insert(question.clone(), entry).is_none() {
            self.order.push_back(question);
        }

        while let Some(oldest) = self.order.pop_front_if(|oldest| {
            self.entries.len() > MAX_ENTRIES || self.entries.get(oldest).is_none_or(|entry| entry.expires <= now)
        }) {
            self.entries.remove(&oldest);
        }
    }
}

fn ttl(response: &Message) -> Option<u32> {
    let negative_ttl = response.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum),
        _ => None,
    });

    let is_positive = response.metadata.response_code == ResponseCode::NoError && !response.answers.is_empty();
    let is_negative = matches!(response.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
        && negative_ttl.is_some();
    let ttls = response.all_sections().map(|record| record.ttl).chain(negative_ttl);
    (is_positive || is_negative).then(|| ttls.fold(MAX_TTL, u32::min))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use hickory_proto::{
        op::OpCode,
        rr::{Record, rdata::SOA},
    };

    use super::*;

    fn question(name: &str) -> Question {
        let name = Name::from_ascii(name).expect("a name");
        Question { name, record_type: RecordType::A, dnssec_ok: false, checking_disabled: false }
    }

    fn positive(ttl: u32) -> Message {
        let mut response = Message::response(1, OpCode::Query);
        response.add_answer(Record::from_rdata(Name::root(), ttl, IpAddr::from([192, 0, 2, 1]).into()));
        response
    }

    fn negative(code: ResponseCode, soa_minimum: Option<u32>) -> Message {
        let mut response = Message::error_msg(1, OpCode::Query, code);
        let soa = |minimum| RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum));
        response.authorities.extend(soa_minimum.map(|minimum| Record::from_rdata(Name::root(), 3600, soa(minimum))));
        response
    }

    #[test]
    fn responses_expire_with_their_ttl_up_to_the_maximum() {
        let cases = [
            (positive(10), 10),
            (positive(3600), MAX_TTL),
            (positive(0), 0),
            (negative(ResponseCode::NXDomain, Some(7)), 7),
            (negative(ResponseCode::NoError, Some(7)), 7),
            (negative(ResponseCode::NXDomain, None), 0),
            (negative(ResponseCode::ServFail, Some(7)), 0),
        ];

        for (response, lifetime) in cases {
            let (mut cache, start) = (Cache::default(), Instant::now());
            cache.insert(question("example.org."), &response, start);

            for age in 0..=MAX_TTL {
                let cached = cache.get(&question("EXAMPLE.org."), start + Duration::from_secs(age.into()));
                let ttl = cached.and_then(|cached| cached.all_sections().map(|record| record.ttl).next());
                assert_eq!(ttl, (age < lifetime).then(|| lifetime - age), "{response} after {age} s");
            }
        }
    }

    #[test]
    fn oldest_and_expired_entries_are_evicted() {
        let (mut cache, start) = (Cache::default(), Instant::now());
        for number in 0..=MAX_ENTRIES {
            cache.insert(question(&format!("{number}.example.")), &positive(10), start);
        }
        assert!(
            cache.get(&question("0.example."), start).is_none() && cache.get(&question("1.example."), start).is_some()
        );

        cache.insert(question("later.example."), &positive(10), start + Duration::from_secs(10));
        assert_eq!((cache.entries.len(), cache.order.len()), (1, 1));
    }
}
