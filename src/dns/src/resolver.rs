//! Builds the response to a query from the zone and the forwarder.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use hickory_proto::{
    op::{Edns, Message, OpCode, ResponseCode},
    rr::{DNSClass, RData, Record, RecordType},
};
use tokio::time::{Instant, timeout_at};

use crate::{
    cache::Question,
    forwarder::Forwarder,
    wire::MAX_UDP_BYTES,
    zone::{Lookup, Zone},
};

/// For this long after start-up, queries wait for the zone to be complete. After that they fail at once, as with CoreDNS.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// The longest chain of ExternalName Services that point at each other.
const MAX_CNAMES: usize = 8;

pub struct Resolver {
    zone: Zone,
    forwarder: Forwarder,
    sync_deadline: Instant,
    /// Counts responses, to rotate their addresses.
    rotation: AtomicUsize,
}

impl Resolver {
    pub fn new(zone: Zone, forwarder: Forwarder) -> Self {
        Self { zone, forwarder, sync_deadline: Instant::now() + STARTUP_GRACE, rotation: AtomicUsize::new(0) }
    }

    pub async fn respond(&self, request: &Message) -> Message {
        let mut response = Message::response(request.metadata.id, request.metadata.op_code);
        response.metadata.recursion_desired = request.metadata.recursion_desired;
        response.metadata.checking_disabled = request.metadata.checking_disabled;
        response.metadata.recursion_available = true;
        response.queries.extend(request.queries.first().cloned());
        response.edns = request.edns.as_ref().map(|requested| {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_BYTES).set_dnssec_ok(requested.flags().dnssec_ok);
            edns
        });

        response.metadata.response_code = match question(request) {
            Ok(question) => self.resolve(question, &mut response).await,
            Err(code) => code,
        };
        self.rotate_addresses(&mut response.answers);
        response
    }

    /// Adds the records for `question` to `response`, following the CNAMEs of ExternalName Services.
    async fn resolve(&self, mut question: Question, response: &mut Message) -> ResponseCode {
        for _ in 0..=MAX_CNAMES {
            // Clients do not retry after NXDOMAIN.
            if self.zone.contains(&question.name) && timeout_at(self.sync_deadline, self.zone.synced()).await.is_err() {
                return ResponseCode::ServFail;
            }

            let (records, code) = match self.zone.lookup(&question.name, question.record_type) {
                Lookup::OutOfZone => return self.forward(question, response).await,
                Lookup::NxDomain => (Vec::new(), ResponseCode::NXDomain),
                Lookup::Records(records) => (records, ResponseCode::NoError),
            };
            response.metadata.authoritative = true;
            response.authorities.extend(records.is_empty().then(|| self.zone.soa()));
            response.additionals.extend(records.iter().flat_map(|record| self.srv_target_addresses(record)));

            let alias = records.first().map(|record| record.data.clone());
            response.answers.extend(records);
            match alias {
                Some(RData::CNAME(target)) if !matches!(question.record_type, RecordType::CNAME | RecordType::ANY) => {
                    question.name = target.0;
                }
                _ => return code,
            }
        }

        response.answers.clear();
        ResponseCode::ServFail
    }

    async fn forward(&self, question: Question, response: &mut Message) -> ResponseCode {
        match self.forwarder.resolve(question).await {
            Ok(upstream) => {
                response.metadata.authentic_data = upstream.metadata.authentic_data && response.answers.is_empty();
                response.answers.extend(upstream.answers);
                response.authorities = upstream.authorities;
                response.additionals = upstream.additionals;
                upstream.metadata.response_code
            }
            Err(code) if response.answers.is_empty() => code,
            // The CNAME of an ExternalName Service is valid even if its target cannot be resolved here.
            Err(_) => ResponseCode::NoError,
        }
    }

    fn srv_target_addresses(&self, record: &Record) -> Vec<Record> {
        let RData::SRV(srv) = &record.data else { return Vec::new() };
        match self.zone.lookup(&srv.target, RecordType::ANY) {
            Lookup::Records(addresses) => addresses,
            Lookup::OutOfZone | Lookup::NxDomain => Vec::new(),
        }
    }

    /// Spreads clients that use the first address, or that get a truncated response, over all addresses.
    fn rotate_addresses(&self, answers: &mut [Record]) {
        let count = answers.iter().rev().take_while(|record| record.record_type().is_ip_addr()).count();
        if count > 1 {
            let first = answers.len() - count;
            answers[first..].rotate_left(self.rotation.fetch_add(1, Ordering::Relaxed) % count);
        }
    }
}

/// Validates a request.
fn question(request: &Message) -> Result<Question, ResponseCode> {
    let [query] = request.queries.as_slice() else { return Err(ResponseCode::FormErr) };
    if request.version() > 0 {
        return Err(ResponseCode::BADVERS);
    }

    let is_transfer = matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR);
    if request.metadata.op_code != OpCode::Query || query.query_class() != DNSClass::IN || is_transfer {
        return Err(ResponseCode::NotImp);
    }

    Ok(Question {
        name: query.name().clone(),
        record_type: query.query_type(),
        dnssec_ok: request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok),
        checking_disabled: request.metadata.checking_disabled,
    })
}
