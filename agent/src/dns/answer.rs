//! DNS messages: decodes a query, and builds the response for a name in the zone. No I/O.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsCode;
use hickory_proto::rr::rdata::{A, AAAA, PTR, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use rand::RngExt;
use rand::seq::SliceRandom;
use tepui_proto::dns::TOP_LEVEL_DOMAIN;

use super::zone::{PortTarget, Zone, ZoneEntry, format_host_name};

/// The server is on the same host, so a cache saves little.
const TTL_SECS: u32 = 1;
/// Largest response over UDP, whatever the client accepts.
const MAX_UDP_BYTES: u16 = 4096;
/// Maximum number of records in a response, so that it always fits in a TCP message. They are chosen at random.
const MAX_ADDRESS_RECORDS: usize = 1000;
const MAX_SRV_RECORDS: usize = 300;
/// In the third byte of a message.
const TRUNCATION_FLAG: u8 = 0x02;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

pub(super) struct DnsQuery {
    /// The message to forward.
    pub(super) bytes: Vec<u8>,
    pub(super) transport: Transport,
    pub(super) question: Query,
    metadata: Metadata,
    has_edns: bool,
    max_response_bytes: u16,
}

impl DnsQuery {
    /// Decodes a message.
    ///
    /// # Errors
    /// The response that rejects it, or `None` if it is not even a request.
    pub(super) fn parse(bytes: &[u8], transport: Transport) -> Result<Self, Option<Vec<u8>>> {
        let header = Header::read(&mut BinDecoder::new(bytes)).map_err(|_| None)?;
        if header.message_type != MessageType::Query {
            return Err(None);
        }

        let reject = |code| Message::error_msg(header.id, header.op_code, code).to_vec().ok();
        if header.op_code != OpCode::Query {
            return Err(reject(ResponseCode::NotImp));
        }
        // Checked first, because the decoder allocates for the counts that the header declares.
        let counts = header.counts;
        if counts.queries != 1 || counts.answers.max(counts.authorities).max(counts.additionals) > 2 {
            return Err(reject(ResponseCode::FormErr));
        }

        let mut message = Message::from_vec(bytes).map_err(|_| reject(ResponseCode::FormErr))?;
        let max_response_bytes = match transport {
            Transport::Udp => message.max_payload().min(MAX_UDP_BYTES),
            Transport::Tcp => u16::MAX,
        };
        Ok(Self {
            bytes: remove_cookie(&mut message).unwrap_or_else(|| bytes.to_vec()),
            transport,
            question: message.queries.pop().ok_or(None)?,
            metadata: message.metadata,
            has_edns: message.edns.is_some(),
            max_response_bytes,
        })
    }

    /// Returns the name in lower case and without the final dot, if it is in the cluster's domain.
    pub(super) fn zone_name(&self) -> Option<String> {
        let name = &self.question.name;
        if !name.iter().next_back()?.eq_ignore_ascii_case(TOP_LEVEL_DOMAIN.as_bytes()) {
            return None;
        }

        // A label may contain any byte. No name of the zone has a question mark.
        let to_char = |byte: &u8| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => char::from(byte.to_ascii_lowercase()),
            _ => '?',
        };
        let labels: Vec<String> = name.iter().map(|label| label.iter().map(to_char).collect()).collect();
        Some(labels.join("."))
    }

    pub(super) fn reverse_address(&self) -> Option<IpAddr> {
        if self.question.query_type != RecordType::PTR {
            return None;
        }
        let network = self.question.name.parse_arpa_name().ok()?;
        (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
    }

    /// Answers from the zone. A negative response has no SOA record, so resolvers do not cache it (RFC 2308).
    pub(super) fn answer(&self, zone: &Zone, name: &str, rng: &mut impl RngExt) -> Vec<u8> {
        if !matches!(self.question.query_class, DNSClass::IN | DNSClass::ANY) {
            return self.fail(ResponseCode::Refused);
        }

        let entry = zone.find(name);
        let mut response =
            self.start_response(if entry.is_some() { ResponseCode::NoError } else { ResponseCode::NXDomain });
        response.metadata.authoritative = true;

        match entry {
            Some(ZoneEntry::Addresses(addresses)) => self.add_addresses(&mut response, addresses, rng),
            Some(ZoneEntry::Port(targets)) => self.add_targets(&mut response, targets, rng),
            None => {}
        }
        self.encode(response)
    }

    /// Answers a reverse lookup with the name that spells the address.
    pub(super) fn answer_reverse(&self, address: IpAddr) -> Vec<u8> {
        let mut response = self.start_response(ResponseCode::NoError);
        if let Some(name) = to_name(&format_host_name(address)) {
            response.answers.push(self.to_record(RData::PTR(PTR(name))));
        }
        self.encode(response)
    }

    pub(super) fn fail(&self, code: ResponseCode) -> Vec<u8> {
        self.encode(self.start_response(code))
    }

    /// Returns the header of a message from another server, if it responds to this query.
    pub(super) fn match_response(&self, bytes: &[u8]) -> Option<Header> {
        let mut decoder = BinDecoder::new(bytes);
        let header = Header::read(&mut decoder).ok()?;
        let has_question = match header.counts.queries {
            // A server that rejects a query need not repeat it.
            0 => !matches!(header.response_code, ResponseCode::NoError | ResponseCode::NXDomain),
            1 => Query::read(&mut decoder).is_ok_and(|question| question == self.question),
            _ => false,
        };
        let is_response = header.message_type == MessageType::Response && header.id == self.metadata.id;
        (is_response && has_question).then_some(header)
    }

    fn add_addresses(&self, response: &mut Message, mut addresses: Vec<IpAddr>, rng: &mut impl RngExt) {
        addresses
            .retain(|address| self.wants(if address.is_ipv4() { RecordType::A } else { RecordType::AAAA }));
        addresses.shuffle(rng);

        let chosen = addresses.into_iter().take(MAX_ADDRESS_RECORDS);
        response.answers.extend(chosen.map(|address| self.to_record(to_address_data(address))));
    }

    fn add_targets(&self, response: &mut Message, mut targets: Vec<PortTarget>, rng: &mut impl RngExt) {
        if !self.wants(RecordType::SRV) {
            return;
        }

        targets.shuffle(rng);
        for target in targets.into_iter().take(MAX_SRV_RECORDS) {
            let Some(name) = to_name(&target.name) else { continue };
            response.answers.push(self.to_record(RData::SRV(SRV::new(0, 1, target.port, name.clone()))));
            if response.additionals.iter().all(|record| record.name != name) {
                response.additionals.push(Record::from_rdata(
                    name,
                    TTL_SECS,
                    to_address_data(target.address),
                ));
            }
        }
    }

    fn wants(&self, kind: RecordType) -> bool {
        [kind, RecordType::ANY].contains(&self.question.query_type)
    }

    fn to_record(&self, data: RData) -> Record {
        Record::from_rdata(self.question.name.clone(), TTL_SECS, data)
    }

    fn start_response(&self, code: ResponseCode) -> Message {
        let mut response = Message::response(self.metadata.id, OpCode::Query);
        response.metadata = Metadata::response_from_request(&self.metadata);
        response.metadata.recursion_available = true;
        response.metadata.response_code = code;
        response.queries.push(self.question.clone());

        if self.has_edns {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_BYTES);
            response.edns = Some(edns);
        }
        response
    }

    /// Encodes as many answers as fit. Additional records are optional, so their omission is not a truncation.
    fn encode(&self, mut response: Message) -> Vec<u8> {
        let max_bytes = self.max_response_bytes;
        let fits = |bytes: &Vec<u8>| bytes.len() <= usize::from(max_bytes) && !is_truncated(bytes);
        if let Some(bytes) = response.to_vec().ok().filter(fits) {
            return bytes;
        }

        response.additionals.clear();
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(max_bytes);
        if response.emit(&mut encoder).is_err() {
            return response.truncate().to_vec().unwrap_or_default();
        }
        bytes
    }
}

/// Encodes a query without its cookie, if it has one. A client that has seen a cookie from this address drops all later
/// responses without one (RFC 7873), and the zone and the host's servers cannot agree on one.
fn remove_cookie(query: &mut Message) -> Option<Vec<u8>> {
    let options = query.edns.as_mut()?.options_mut();
    options.get(EdnsCode::Cookie)?;
    options.remove(EdnsCode::Cookie);
    query.to_vec().ok()
}

/// Marks a truncated response as complete. Its records are a random choice in any case.
pub(super) fn clear_truncation(bytes: &mut [u8]) {
    if let Some(flags) = bytes.get_mut(2) {
        *flags &= !TRUNCATION_FLAG;
    }
}

pub(super) fn is_truncated(bytes: &[u8]) -> bool {
    Header::read(&mut BinDecoder::new(bytes)).is_ok_and(|header| header.truncation)
}

/// Takes the labels as they are. The parser for text would reject some that have underscores.
pub(super) fn to_name(text: &str) -> Option<Name> {
    Name::from_labels(text.split('.').map(str::as_bytes)).ok()
}

fn to_address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}
